"""What an outcome does to the changes that a transactional job has made through Flask-SQLAlchemy's session."""

import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from rowlock import Dead
from rowlock.flask import Rowlock
from support.databases import Database

db = SQLAlchemy()


class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True, autoincrement=False)


@pytest.mark.parametrize(("is_raised", "expected"), [(True, []), (False, [1, 2])], ids=["raised", "returned"])
def test_only_a_returned_dead_commits(database: Database, is_raised: bool, expected: list[int]) -> None:
    # contract: L8
    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = database.sync_url
    db.init_app(app)
    jobs = Rowlock(app, max_attempts=2, timeout="30s")

    @jobs.job(transactional=True)
    def write() -> Dead:
        db.session.add(Note(id=1))
        db.session.commit()
        db.session.add(Note(id=2))
        if is_raised:
            raise Dead("declined")
        return Dead("declined")

    with app.app_context():
        db.create_all()
        jobs.migrate()
        id = write.enqueue().id
        jobs.run_burst()
        found = jobs.jobs.get(id)
        notes = sorted(db.session.scalars(sa.select(Note.id)))
        db.session.remove()
        jobs.close()
        db.engine.dispose()
    assert (found.category, notes) == ("rejected", expected)
    assert ("rolled back" in found.error_summary) is is_raised
