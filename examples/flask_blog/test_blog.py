from pathlib import Path
from uuid import uuid4

import flask_migrate
import pytest
from blog import create_app
from blog.extensions import db, jobs
from blog.tasks import export_posts

from rowlock.testing import TestApp

MIGRATIONS = str(Path(__file__).with_name("migrations"))


@pytest.fixture
def app(tmp_path):
    app = create_app({"SQLALCHEMY_DATABASE_URI": f"sqlite:///{tmp_path}/blog.db", "TESTING": True})
    with app.app_context():
        flask_migrate.upgrade(MIGRATIONS)
        yield app
        db.session.remove()
        db.engine.dispose()


@pytest.fixture
def t(app):
    with TestApp(jobs, engine=db.engine) as t:
        yield t


def test_an_export_has_the_posts_of_its_author(app, t):
    client = app.test_client()
    for author, body in ("ann", "Hello"), ("bob", "Hi"), ("ann", "Bye"):
        client.post(f"/authors/{author}/posts", data={"body": body})
    url = f"/exports/{client.post('/authors/ann/exports').json['id']}"
    assert client.get("/exports/1").status_code == 404
    assert client.get(url).json == {"state": "pending", "done": 0}
    assert t.drain() == 1
    db.session.rollback()  # the job has written in a session of its own
    assert client.get(url).json["text"] == "Your posts\n- Hello\n- Bye"


def test_a_rollback_leaves_no_job(t):
    export_posts.using(db.session).enqueue(uuid4())
    db.session.rollback()
    t.refute_enqueued(export_posts)


def test_alembic_leaves_the_job_tables_alone(t):
    flask_migrate.check(MIGRATIONS)
