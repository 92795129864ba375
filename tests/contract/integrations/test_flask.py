"""The Flask extension with Flask-SQLAlchemy, a factory, and real workers."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask, current_app, g
from flask_sqlalchemy import SQLAlchemy

from rowlock import Context, Dead, Drop, Lifecycle, Retention, Retry
from rowlock.errors import DeclarationError, StartRefused, UnsupportedDatabase
from rowlock.flask import Rowlock
from support.databases import Database
from support.rows import LONG_AGO, sweep_once
from support.waiting import wait_until

db = SQLAlchemy()


class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True, autoincrement=False)


class Upload(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    created_at = db.Column(db.DateTime)


class Site:
    def __init__(self, **options: Any) -> None:
        settings = {"job": {"poll_ms": 10, "retry_base_ms": 1}}
        self.jobs = Rowlock(max_attempts=2, timeout="30s", settings=settings, **options)
        self.apps: list[Flask] = []

    def create_app(self, url: object, *, migrate: bool = True) -> Flask:
        app = Flask(f"site{len(self.apps)}")
        app.config["SQLALCHEMY_DATABASE_URI"] = url
        db.init_app(app)
        self.jobs.init_app(app)
        self.apps.append(app)
        if migrate:
            with app.app_context():
                db.create_all()
                self.jobs.migrate()
        return app


@pytest.fixture
def site(database: Database, request: pytest.FixtureRequest) -> Iterator[Site]:
    made = Site(**getattr(request, "param", {}))
    yield made
    made.jobs.close()
    for app in made.apps:
        with app.app_context():
            db.engine.dispose()


@pytest.mark.rest
def test_a_burst_serves_the_current_application(site: Site, database: Database) -> None:
    seen = []

    @site.jobs.job(name="read")
    def read() -> None:
        seen.append(current_app.name)

    with site.create_app(database.sync_url).app_context():
        read.enqueue()
        assert site.jobs.run_burst()
        assert seen == [current_app.name]


@pytest.mark.rest
def test_a_dead_listener_can_use_the_session(site: Site, database: Database) -> None:  # contract: H2
    @site.jobs.job(name="export", max_attempts=1)
    def export() -> None:
        raise ConnectionError

    @site.jobs.on("dead")
    def mark_as_failed(_event: object) -> None:
        db.session.add(Note(id=7))
        db.session.commit()

    app = site.create_app(database.sync_url)
    export.enqueue()
    site.jobs.run_burst()
    with app.app_context():
        assert db.session.get(Note, 7) is not None


@pytest.mark.rest
@pytest.mark.parametrize("has_own_context", [False, True])
def test_a_retention_guard_can_use_the_session(site: Site, database: Database, has_own_context: bool) -> None:
    # contract: N6
    app = site.create_app(database.sync_url)
    site.jobs.lifecycle(Upload, Lifecycle("transient", retention=Retention("30d")))

    @site.jobs.retention_guard(Upload)
    def spare_noted(rows: Any) -> list[Any]:
        with app.app_context() if has_own_context else nullcontext():
            return [row for row in rows if db.session.get(Note, row.id) is None]

    with app.app_context():
        db.session.add_all([Note(id=2), *(Upload(id=id_, created_at=LONG_AGO) for id_ in (1, 2, 3))])
        db.session.commit()
    assert sweep_once(site.jobs).errors == ()
    with app.app_context():
        assert db.session.scalars(db.select(Upload.id)).all() == [2]


@pytest.mark.rest
def test_other_hooks_are_told_what_to_write(site: Site, database: Database, caplog: pytest.LogCaptureFixture) -> None:
    # contract: H2
    @site.jobs.job(name="export", max_attempts=1)
    def export() -> None:
        raise ConnectionError

    site.jobs.on_failure(lambda *_: db.session.add(Note(id=1)))
    site.jobs.on("settled")(lambda _: db.session.add(Note(id=2)))
    site.jobs.on("settled")(lambda _: 1 / 0)

    @site.jobs.on("settled")
    def as_advised(_event: object) -> None:
        with app.app_context():
            db.session.add(Note(id=3))
            db.session.commit()

    app = site.create_app(database.sync_url)
    export.enqueue()
    site.jobs.run_burst()
    assert sum("app_context()" in message for message in caplog.messages) == 2
    with app.app_context():
        assert db.session.scalars(sa.select(Note.id)).all() == [3]


def test_each_job_has_a_new_context_of_its_own_application(site: Site, database: Database, tmp_path: Path) -> None:
    seen = []

    @site.jobs.job(name="read")
    def read(note: int) -> None:
        seen.append((current_app.name, g.setdefault("note", note), db.session.get(Note, note).id))

    first = site.create_app(database.sync_url)
    with site.jobs.worker_thread():
        second = site.create_app(f"sqlite:///{tmp_path}/second.db")
        with first.app_context():
            for note, end in (1, db.session.commit), (2, db.session.rollback), (3, db.session.commit):
                db.session.add(Note(id=note))
                read.using(db.session).enqueue(note)
                end()
            assert len(site.jobs.jobs.list().items) == 2
        wait_until(lambda: len(seen) == 2)
    assert sorted(seen) == [("site0", 1, 1), ("site0", 3, 3)]
    with second.app_context():
        assert not site.jobs.jobs.list().items


@asynccontextmanager
async def write_notes() -> AsyncIterator[dict[str, Any]]:
    db.session.add(Note(id=1))
    db.session.commit()
    yield {"notes": db.session.scalars(sa.select(Note.id)).all(), "session": db.session()}
    db.session.add(Note(id=2))
    db.session.commit()


@pytest.mark.parametrize("site", [{"lifespan": write_notes}], indirect=True, ids=["lifespan"])
def test_the_lifespan_has_a_context_and_keeps_no_transaction_open(site: Site, database: Database) -> None:
    seen = []

    @site.jobs.job(name="read")
    def read(ctx: Context) -> None:
        seen.append((ctx.state["notes"], ctx.state["session"].in_transaction()))

    app = site.create_app(database.sync_url)
    read.enqueue()
    with site.jobs.worker_thread():
        wait_until(lambda: seen)
    assert seen == [([1], False)]
    with app.app_context():
        assert sorted(db.session.scalars(sa.select(Note.id))) == [1, 2]


@pytest.mark.parametrize("raises_outcome", [False, True])
def test_the_session_of_a_transactional_job_commits_with_it(
    site: Site, database: Database, raises_outcome: bool
) -> None:
    @site.jobs.job(transactional=True)
    def write(ctx: Context) -> None:
        db.session.add(Note(id=ctx.attempt))
        db.session.commit()
        db.session.add(Note(id=99))
        db.session.flush()
        db.session.rollback()
        db.session.add(Note(id=10 + ctx.attempt))
        if ctx.attempt == 1:
            raise ConnectionError
        if raises_outcome:
            raise Drop

    app = site.create_app(database.sync_url)
    id = write.enqueue().id
    with site.jobs.worker_thread():
        wait_until(lambda: site.jobs.jobs.get(id).state == "succeeded")
    with app.app_context():
        assert sorted(db.session.scalars(sa.select(Note.id))) == [2, 12]


@pytest.mark.core
@pytest.mark.rest
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C7: SQLite has one writer")
@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_worker_refuses_to_drop_the_sessions_isolation_level(
    site: Site, database: Database, follows_advice: bool
) -> None:  # contract: C7
    levels = []

    @site.jobs.job(transactional=True)
    def read() -> None:
        levels.append(db.session.connection().get_isolation_level())

    site.apps.append(app := Flask("strict"))
    app.config["SQLALCHEMY_DATABASE_URI"] = database.sync_url
    app.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"isolation_level": "SERIALIZABLE"}
    db.init_app(app)
    with app.app_context():
        if follows_advice:
            app.config["ROWLOCK_DATABASE_URL"] = db.engine.execution_options(isolation_level="READ COMMITTED")
        site.jobs.init_app(app)
        site.jobs.migrate()
        read.enqueue_many([None] * 2)
        db.session.commit()
        with nullcontext() if follows_advice else pytest.raises(StartRefused, match="use SERIALIZABLE, but"):
            site.jobs.run_burst()
        assert levels == ["READ COMMITTED"] * 2 * follows_advice
        assert db.session.connection().get_isolation_level() == "SERIALIZABLE"


def test_the_session_reads_in_a_steps_transaction_and_writes_after_it(site: Site, database: Database) -> None:
    # contract: U4
    @site.jobs.job
    def order(ctx: Context) -> None:
        ctx.transaction("write", lambda: ctx.session.add(Note(id=Note.query.count())))
        db.session.add(Note(id=2))
        ctx.step("commit", db.session.commit)

    found, notes = run_beside_a_note(site, database, order)
    assert (found.state, notes) == ("succeeded", [0, 1, 2])


def test_a_read_in_a_steps_transaction_flushes_no_earlier_change(site: Site, database: Database) -> None:
    # contract: L9
    @site.jobs.job
    def order(ctx: Context) -> None:
        db.session.add(Note(id=5))
        ctx.transaction("write", lambda: ctx.session.add(Note(id=Note.query.count())))
        assert db.session.autoflush
        db.session.commit()

    found, notes = run_beside_a_note(site, database, order)
    assert (found.state, notes) == ("succeeded", [0, 1, 5])


def run_beside_a_note(site: Site, database: Database, job: Any) -> tuple[Any, list[int]]:
    """Add a note with the id 0, and run the job. Return its record, and the ids of all notes."""
    with site.create_app(database.sync_url).app_context():
        db.session.add(Note(id=0))
        db.session.commit()
        id = job.enqueue().id
        with site.jobs.worker_thread():
            wait_until(lambda: site.jobs.jobs.get(id).finished_at)
        return site.jobs.jobs.get(id), sorted(db.session.scalars(sa.select(Note.id)))


def test_an_outcome_after_a_failed_flush_counts(site: Site, database: Database) -> None:
    @site.jobs.job(transactional=True, max_attempts=3, retry_on=(ConnectionError,))
    def write(ctx: Context) -> None:
        db.session.execute(sa.insert(Note).values(id=1))
        db.session.add(Note(id=1))
        try:
            db.session.commit()
        except sa.exc.IntegrityError:
            raise (Retry(delay=0.01) if ctx.attempt == 1 else Dead("duplicate")) from None

    site.create_app(database.sync_url)
    id = write.enqueue().id
    with site.jobs.worker_thread():
        wait_until(lambda: site.jobs.jobs.get(id).state == "dead")
    found = site.jobs.jobs.get(id)
    assert (found.attempt, found.category) == (2, "rejected")


@pytest.mark.databases("sqlite", reason="no database is reached")
def test_mistakes_in_the_setup_say_what_to_do(site: Site) -> None:
    with pytest.raises(DeclarationError, match=r"Call init_app\(app\) in your factory"):
        site.jobs.migrate()
    with pytest.raises(DeclarationError, match=r"Call db\.init_app\(app\) first"):
        site.jobs.init_app(Flask("bare"))
    site.create_app("sqlite://", migrate=False)
    with pytest.raises(UnsupportedDatabase, match="use a file"):
        site.jobs.migrate()
