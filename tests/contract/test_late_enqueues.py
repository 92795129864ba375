"""A job that is enqueued or changed after its session's last commit is reported, and nothing else is (E12)."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing, nullcontext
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

from rowlock import App, Signal
from rowlock.celery import attach
from rowlock.errors import ConnectionTypeError
from rowlock.testing import TestApp
from support.databases import Database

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
        found = [(client.get(f"/{path}/{how}").status_code, losses()) for how in ("late", "raises", "returns")]
        assert found == [(200, 1), (403, 0), (409, 0)], path
    with site.app_context():
        db.engine.dispose()


@ANY_DATABASE
def test_celerys_delay_is_reported(app: App, engine: sa.Engine, losses: Any) -> None:  # contract: E12
    with Celery("shop", set_as_current=False) as celery:
        attach(celery, app)

        @celery.task(name="shop.ping", shared=False)
        def task() -> None: ...

        with Session(engine) as session, app.bind(session):
            session.commit()
            task.delay()
    assert losses() == 1


@ANY_DATABASE
def test_the_log_is_not_flooded(ping: Any, engine: sa.Engine, losses: Any) -> None:  # contract: E12
    for _ in range(101):
        with Session(engine) as session:
            session.commit()
            ping.using(session).enqueue()
    assert losses() == 11


def test_the_kit_fails_only_the_test_that_has_lost_a_job() -> None:  # contract: E12, X1
    app = App("sqlite:///unused.db", max_attempts=1, timeout=5)

    @app.job(name="welcome")
    def welcome() -> None: ...

    def sign_up(*, commits: bool) -> None:
        with TestApp(app, allow_failures=True) as t, Session(t.engine()) as session:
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
    with ExitStack() as outside:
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
        with Session(engine) as session, app.bind(session):
            session.commit()
            write()
        found[name] = sum("was lost" in each for each in caplog.messages)
    assert found == dict.fromkeys(lost, 1) | dict.fromkeys(quiet, 0)


async def test_an_async_cancel_is_reported(app: App, ping: Any, database: Database) -> None:  # contract: E12, X1
    with pytest.raises(AssertionError, match=r"cancel\) was lost"):
        async with (
            TestApp(app, engine=database.sync_url),
            AsyncSession(create_async_engine(database.async_url, poolclass=sa.NullPool)) as session,
        ):
            id = (await ping.aenqueue()).id
            await session.commit()
            await app.jobs.acancel(id, connection=session)


@ANY_DATABASE
@pytest.mark.parametrize("kind", [None, Session, sa.Connection, AsyncSession, AsyncConnection])
async def test_a_mock_is_refused_with_advice(app: App, ping: Any, kind: type | None) -> None:
    call = ping.using(Mock(spec=kind))
    with pytest.raises(ConnectionTypeError, match="Mock an enqueue"):
        await call.aenqueue() if kind in {AsyncSession, AsyncConnection} else call.enqueue()
