"""A lone write that its session never commits is reported, and correct programs aren't blamed (E12)."""

import gc
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import flask
import pytest
import sqlalchemy as sa
from celery import Celery
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import JSONResponse
from fastapi.testclient import TestClient
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from rowlock import App, Lease, QueueTable, Signal
from rowlock.celery import attach
from rowlock.errors import ConnectionTypeError, TransactionMisuse
from rowlock.testing import TestApp
from support.databases import Database
from support.zygote import run_python

ANY_DATABASE = pytest.mark.databases("sqlite", reason="the database plays no part")
db = SQLAlchemy()


class Order(db.Model):
    __tablename__ = "late_order"
    id = db.Column(db.Integer, primary_key=True)


@pytest.fixture
def losses(caplog: pytest.LogCaptureFixture, app: App, engine: sa.Engine) -> Callable[[], int]:
    """Return how many errors have named the job `ping` since the last call."""
    Order.metadata.create_all(engine)

    def count() -> int:
        errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
        caplog.clear()
        return sum("ping' was lost" in each for each in errors)

    return count


def raises_if(is_lost: bool) -> Any:
    return pytest.raises(TransactionMisuse, match="was lost") if is_lost else nullcontext()


def test_only_commit_enqueue_close_is_reported(app: App, ping: Any, engine: sa.Engine, losses: Any) -> None:
    # contract: E12
    def bound(session: Any) -> None:
        with app.bind(session):
            ping.enqueue()

    def batch(session: Any) -> None:
        with app.batch(then=ping.using(), connection=session) as new:
            ping.using(batch=new).enqueue()

    def undone(session: Any) -> None:
        savepoint = session.begin_nested()
        ping.using(session).enqueue()
        savepoint.rollback()

    ping.using(key="taken").enqueue()
    calls = {
        "enqueue": lambda session: ping.using(session).enqueue(),
        "bound": bound,
        "batch": batch,
        "undone": undone,
        "duplicate": lambda session: ping.using(session, key="taken").enqueue(),
        "cancel": lambda session: app.jobs.cancel(job=ping.name, key="nobody", connection=session),
        "read": lambda session: session.scalar(sa.select(1)),
        "flush": lambda session: (session.add(Order()), session.flush()),
        "savepoint": lambda session: session.begin_nested().commit(),
        "commit_connection": lambda session: session.connection().commit(),
    }
    lost = ["commit enqueue", "flush commit read bound", "commit batch", "commit enqueue commit enqueue"]
    quiet = [
        *("enqueue", "flush enqueue", "savepoint enqueue", "commit close enqueue", "commit flush enqueue"),
        *(f"commit enqueue {end}" for end in ("commit", "rollback", "flush", "commit_connection")),
        *(f"commit {nothing}" for nothing in ("undone", "duplicate", "cancel")),
    ]
    found = {}
    for program in lost + quiet:
        for session in Session(engine), scoped_session(sessionmaker(engine)):
            for call in program.split():
                calls[call](session) if call in calls else getattr(session, call)()
            with raises_if(program in lost and isinstance(session, Session)):
                session.close()
        found[program] = losses()
    assert found == dict.fromkeys(lost, 2) | dict.fromkeys(quiet, 0)


def test_a_job_that_exists_is_not_reported(app: App, ping: Any, engine: sa.Engine, losses: Any) -> None:
    # contract: E12
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        session.commit()
        ping.using(session).enqueue()
    with engine.begin() as conn, Session(conn) as session:
        session.commit()
        ping.using(session).enqueue()
    assert (len(app.jobs.list().items), losses()) == (2, 0)


@pytest.mark.databases("postgresql", reason="the recipe needs real savepoints")
def test_a_session_in_a_tests_savepoint_is_not_reported(ping: Any, engine: sa.Engine, losses: Any) -> None:
    # contract: E12
    with engine.connect() as conn, conn.begin() as outer:
        with Session(conn, join_transaction_mode="create_savepoint") as session:
            session.commit()  # a fixture's rows
            ping.using(session).enqueue()  # the code under test, whose caller would commit
        outer.rollback()
    assert not losses()


@ANY_DATABASE
def test_requests_that_are_refused_on_purpose_are_not_reported(
    ping: Any, database: Database, engine: sa.Engine, losses: Any
) -> None:
    # contract: E12
    api, site = FastAPI(), flask.Flask("site")
    site.config["SQLALCHEMY_DATABASE_URI"] = database.sync_url
    db.init_app(site)

    def get_session() -> Iterator[Session]:
        with closing(Session(engine)) as session:
            yield session

    async def get_async_session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(create_async_engine(database.async_url, poolclass=sa.NullPool)) as session:
            yield session

    def save(session: Any, how: str) -> Any:
        session.add(Order())
        return session.commit() if how == "late" else session.flush()

    def respond(how: str) -> JSONResponse:
        if how == "raises":
            raise HTTPException(403)
        return JSONResponse({}, 409 if how == "returns" else 200)

    @api.get("/sync/{how}")
    def view(how: str, session: Any = Depends(get_session)) -> Any:  # noqa: B008
        save(session, how)
        ping.using(session).enqueue()
        return respond(how)

    @api.get("/async/{how}")
    async def aview(how: str, session: Any = Depends(get_async_session)) -> Any:  # noqa: B008
        await save(session, how)
        await ping.using(session).aenqueue()
        return respond(how)

    @site.get("/flask/<how>")
    def page(how: str) -> Any:
        save(db.session, how)
        ping.using(db.session).enqueue()
        return flask.abort(403) if how == "raises" else ("", 409 if how == "returns" else 200)

    for path, client in ("sync", TestClient(api)), ("async", TestClient(api)), ("flask", site.test_client()):
        with raises_if(True):
            client.get(f"/{path}/late")
        assert losses() == 1, path
        found = [(client.get(f"/{path}/{how}").status_code, losses()) for how in ("raises", "returns")]
        assert found == [(403, 0), (409, 0)], path
    with site.app_context():
        db.engine.dispose()


@ANY_DATABASE
def test_celerys_delay_is_reported(app: App, engine: sa.Engine, losses: Any) -> None:  # contract: E12
    with Celery("shop", set_as_current=False) as celery:
        attach(celery, app)

        @celery.task(name="shop.ping", shared=False)
        def task() -> None: ...

        with raises_if(True), Session(engine) as session, app.bind(session):
            session.commit()
            task.delay()
    assert losses() == 1


@ANY_DATABASE
def test_the_log_is_not_flooded(ping: Any, engine: sa.Engine, losses: Any) -> None:  # contract: E12
    for _ in range(101):
        with raises_if(True), Session(engine) as session:
            session.commit()
            ping.using(session).enqueue()
    assert losses() == 11


def test_the_kit_fails_only_the_test_that_has_lost_a_job() -> None:  # contract: E12, X1
    app = App("sqlite:///unused.db", max_attempts=1, timeout=5)

    @app.job(name="welcome")
    def welcome() -> None: ...

    def sign_up(*, commits: bool) -> None:
        with TestApp(app, allow_failures=True) as t, raises_if(not commits), Session(t.engine()) as session:
            session.commit()
            welcome.using(session).enqueue()
            if commits:
                session.commit()

    with pytest.raises(AssertionError, match="'welcome' was lost"):
        sign_up(commits=False)
    sign_up(commits=True)


@ANY_DATABASE
@pytest.mark.parametrize("ending", ["", "commit", "rollback", "savepoint", "joined", "connection="])
def test_the_kit_sees_a_session_that_is_still_open(app: App, ping: Any, engine: sa.Engine, ending: str) -> None:
    # contract: E12, X1
    with raises_if(not ending), ExitStack() as outside:
        conn = outside.enter_context(engine.connect())
        if ending in {"savepoint", "joined"}:
            conn.begin()
        mode = "create_savepoint" if ending == "savepoint" else "rollback_only"
        bind = engine if ending in {"", "commit", "rollback"} else conn
        session = outside.enter_context(Session(bind, join_transaction_mode=mode))
        with (
            nullcontext() if ending else pytest.warns(RuntimeWarning, match="ping' isn't committed"),
            TestApp(app, connection=conn) if ending == "connection=" else TestApp(app, engine=engine),
        ):
            session.commit()
            ping.using(session).enqueue()
            if ending in {"commit", "rollback"}:
                with TestApp(app):
                    pass  # another case that ends meanwhile blames nobody
                getattr(session, ending)()
        with TestApp(app):
            pass  # the next test isn't blamed


def test_other_writes_follow_the_same_rule(
    app: App, ping: Any, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12
    id = ping.using(key="k", delay="1h").enqueue().id
    app.schedules.put("old", ping, "@daily")
    lost = {
        "cancel": lambda: app.jobs.cancel(id),
        "cancel by key": lambda: app.jobs.cancel(key="k"),
        "update": lambda: app.jobs.update(id, priority=1),
        "signal": lambda: ping.signal(Signal[int]("go"), 1, id=id),
        "put": lambda: app.schedules.put("new", ping, "@daily"),
        "replace": lambda: app.schedules.put("old", ping, "@hourly"),
        "pause": lambda: app.queues.pause("default"),
    }
    quiet = {
        "no match": lambda: app.jobs.cancel(key="nobody"),
        "dry run": lambda: app.jobs.cancel(key="k", dry_run=True),
        "not paused": lambda: app.queues.resume("default"),
        "detached": lambda: app.queues.pause("a", detached=True),
        "committed": lambda: (app.queues.pause("b"), session.commit()),
        "rolled back": lambda: (app.jobs.cancel(id), session.rollback()),
    }
    found = {}
    for name, write in (lost | quiet).items():
        caplog.clear()
        with raises_if(name in lost), Session(engine) as session, app.bind(session):
            session.commit()
            write()
        found[name] = sum("was lost" in each for each in caplog.messages)
    assert found == dict.fromkeys(lost, 1) | dict.fromkeys(quiet, 0)


async def test_an_async_cancel_is_reported(app: App, ping: Any, database: Database) -> None:  # contract: E12, X1
    with pytest.raises(AssertionError, match=r"cancel\) was lost"):
        async with TestApp(app, engine=database.sync_url):
            session = AsyncSession(create_async_engine(database.async_url, poolclass=sa.NullPool))
            id = (await ping.aenqueue()).id
            await session.commit()
            await app.jobs.acancel(id, connection=session)
            with raises_if(True):
                await session.close()


@ANY_DATABASE
@pytest.mark.parametrize("kind", [None, Session, sa.Connection, AsyncSession, AsyncConnection])
async def test_a_mock_is_refused_with_advice(app: App, ping: Any, kind: type | None) -> None:
    call = ping.using(Mock(spec=kind))
    with pytest.raises(ConnectionTypeError, match="Mock an enqueue"):
        await call.aenqueue() if kind in {AsyncSession, AsyncConnection} else call.enqueue()


def reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the levels of the reports since the last call."""
    levels = [each.levelname for each in caplog.records if "was lost" in each.getMessage()]
    caplog.clear()
    return levels


@pytest.mark.rest
@pytest.mark.parametrize("is_bound", [True, False])
def test_only_a_lone_write_is_reported(
    app: App, ping: Any, engine: sa.Engine, caplog: pytest.LogCaptureFixture, is_bound: bool
) -> None:  # contract: E12
    Order.metadata.create_all(engine)
    with engine.begin() as conn:
        conn.execute(sa.insert(Order).values(id=-1))

    def batch(session: Session) -> None:
        with app.batch(then=ping.using(), connection=session) as new:
            ping.using(batch=new).enqueue()

    calls = {
        "enqueue": lambda session: ping.using(session).enqueue(),
        "batch": batch,
        "read": lambda session: session.scalar(sa.text("/* a */ WITH a AS (SELECT 1 AS n) SELECT n FROM a")),
        "add": lambda session: session.add(Order()),
        "change": lambda session: setattr(session.get(Order, -1), "id", -2),
        "delete": lambda session: session.delete(session.get(Order, -1)),
        "insert": lambda session: session.execute(sa.insert(Order)),
        "raw": lambda session: session.connection().exec_driver_sql("DELETE FROM late_order"),
        "raise": lambda _: 1 / 0,
    }
    late = ["commit enqueue raise", "commit enqueue read enqueue batch", "commit insert rollback enqueue"]
    never = ["enqueue", "read enqueue read", "batch", "commit close enqueue"]
    quiet = [
        *("enqueue commit", "enqueue rollback", "enqueue raise", "enqueue commit insert enqueue raise"),
        *(f"{start} enqueue {own}" for start in ("", "commit") for own in ("add", "insert", "raw")),
        *(f"{start} {own} enqueue" for start in ("", "commit") for own in ("add", "change", "delete")),
        "insert enqueue",
    ]
    (quiet if is_bound else late).append("commit insert enqueue")
    found = {}
    for program in late + never + quiet:
        ending = suppress(ZeroDivisionError) if program.endswith("raise") else raises_if(program in late)
        with ending, Session(engine) as session, app.bind(session) if is_bound else nullcontext():
            for call in program.split():
                calls[call](session) if call in calls else getattr(session, call)()
        found[program] = " ".join(reports(caplog))
    never_level = "WARNING" if is_bound else ""
    assert found == dict.fromkeys(late, "ERROR") | dict.fromkeys(never, never_level) | dict.fromkeys(quiet, "")


def test_a_loop_that_fails_in_its_second_round_passes_in_the_kit(
    app: App, ping: Any, engine: sa.Engine, losses: Any
) -> None:  # contract: E12, X1
    def import_orders() -> None:
        with Session(engine) as session:
            for id in (7, 7):
                ping.using(session).enqueue()
                session.execute(sa.text("INSERT INTO late_order VALUES (:id)"), {"id": id})
                session.commit()

    with TestApp(app, engine=engine), pytest.raises(sa.exc.IntegrityError):
        import_orders()
    assert not losses()


def test_a_view_that_only_sends_a_task_gets_a_warning_that_fails_no_test(
    app: App, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12, X1
    api = FastAPI()

    async def bound_session() -> AsyncIterator[Session]:
        with Session(engine) as session, app.bind(session):
            yield session

    @api.post("/{how}")
    def view(how: str, session: Any = Depends(bound_session)) -> None:  # noqa: B008
        session.execute(sa.select(1))
        resend.delay()
        if how == "refuse":
            raise HTTPException(403)

    with Celery("shop", set_as_current=False) as celery:
        attach(celery, app)

        @celery.task(name="shop.resend", shared=False)
        def resend() -> None: ...

        with TestApp(app, engine=engine):  # a RuntimeWarning would be an error here
            found = [(TestClient(api).post(how).status_code, reports(caplog)) for how in ("/send", "/refuse")]
    assert found == [(200, ["WARNING"]), (403, [])]


async def test_a_bound_async_session_gets_the_warning_unless_it_raises(
    app: App, ping: Any, database: Database, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12
    for raises in (False, True):
        with suppress(KeyError):
            async with AsyncSession(create_async_engine(database.async_url, poolclass=sa.NullPool)) as session:
                with app.bind(session):
                    await ping.aenqueue()
                    await ping.aenqueue()
                    if raises:
                        raise KeyError
        assert reports(caplog) == ([] if raises else ["WARNING"])


@ANY_DATABASE
def test_a_scoped_session_can_be_bound_outside_of_its_scope(
    app: App, ping: Any, database: Database, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12
    site = flask.Flask("site")
    site.config.update(SQLALCHEMY_DATABASE_URI=database.sync_url, SQLALCHEMY_ENGINE_OPTIONS={"poolclass": sa.NullPool})
    db.init_app(site)
    with app.bind(db.session):
        with Session(engine) as unbound:
            ping.using(unbound).enqueue()
        assert reports(caplog) == []
        with site.app_context():
            ping.enqueue()
    assert reports(caplog) == ["WARNING"]


def test_a_queue_tables_row_is_no_write_of_the_callers_own(
    app: App, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text), sa.Column("until", sa.DateTime)
    table = sa.Table("late_mail", sa.MetaData(), *columns)
    table.create(engine)

    @app.subscribe(QueueTable(table, id="id", payload="body", lease="until", claim=Lease()))
    def mail(body: str) -> None: ...

    with raises_if(True), Session(engine) as session:
        session.commit()
        mail.insert("a", connection=session)
        mail.insert("b", connection=session)
    assert reports(caplog) == ["ERROR"]


@ANY_DATABASE
def test_the_statements_of_an_unrelated_session_are_not_watched(engine: sa.Engine) -> None:  # contract: E12
    with Session(engine) as session:
        before = len(session.connection().dispatch.before_cursor_execute)
        session.commit()
        assert len(session.connection().dispatch.before_cursor_execute) == before


@ANY_DATABASE
@pytest.mark.rest
def test_a_dropped_session_is_not_blamed_while_its_connection_can_commit(
    ping: Any, engine: sa.Engine, losses: Any
) -> None:  # contract: E12
    with engine.begin() as conn:
        session = Session(conn)
        session.commit()
        ping.using(session).enqueue()
        del session
        gc.collect()
    del conn
    gc.collect()
    assert not losses()


SCRIPT = """
import atexit, gc, os, sys
import sqlalchemy as sa
from sqlalchemy.orm import Session
from rowlock import App

engine = sa.create_engine(sys.argv[1])
ping = App(engine).declare("ping", max_attempts=1, timeout=5)
session = Session(engine)
session.commit()
ping.using(session).enqueue()
"""
ENDINGS = {
    "nothing": ("", 1),
    "an exception": ("raise KeyError", 1),
    "garbage": ("del session; gc.collect(); os._exit(0)", 1),
    "close": ("session.close()", 2),  # the log and the exception
    "rollback": ("session.rollback()", 0),
    "a commit at the exit": ("atexit.register(session.commit)", 0),
    "a fork": ("(os.wait(), session.commit()) if os.fork() else (atexit._run_exitfuncs(), os._exit(0))", 0),
}


@pytest.mark.rest
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_script_reports_its_lost_job(migrated_database: Database, tmp_path: Path, ending: str) -> None:
    # contract: E12
    code, expected = ENDINGS[ending]
    (tmp_path / "script.py").write_text(SCRIPT + code)
    url = sa.make_url(migrated_database.sync_url).render_as_string(hide_password=False)
    ended = run_python("script.py", url, folder=tmp_path)
    assert ended.returncode == (ending in {"an exception", "close"}), ended.stderr
    assert ended.stderr.count("'ping' was lost") == expected, ended.stderr


@pytest.mark.databases("postgresql", reason="the recipe needs real savepoints")
def test_what_a_test_on_one_connection_cant_see(app: App, ping: Any, engine: sa.Engine, losses: Any) -> None:
    # contract: E12, X1
    @app.job(max_attempts=1, timeout=30, transactional=True)
    def side_write() -> None:
        with new_session() as session:
            session.add(Order())
            session.commit()

    with engine.connect() as conn, conn.begin() as outer:
        new_session = sessionmaker(conn, join_transaction_mode="create_savepoint")
        with TestApp(app, connection=conn) as t:  # if this reports either mistake, correct the testing guide
            with new_session() as session:
                session.commit()
                ping.using(session).enqueue()
            side_write.enqueue()
            assert t.drain() == 1
        outer.rollback()
    assert not losses()
