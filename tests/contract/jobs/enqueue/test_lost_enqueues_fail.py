"""A lost enqueue fails its caller, but masks no other error, and skips no teardown (E12)."""

import asyncio
import gc
import socket
import threading
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from typing import Any

import flask
import httpx
import pytest
import sqlalchemy as sa
import uvicorn
from fastapi import Depends, FastAPI, HTTPException
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from werkzeug.serving import make_server

from rowlock import App
from rowlock.errors import TransactionMisuse
from rowlock.flask import Rowlock
from support.databases import Database
from support.waiting import BOUND

ANY_DATABASE = pytest.mark.databases("sqlite", reason="the database plays no part")


def raises_loss() -> Any:
    return pytest.raises(TransactionMisuse, match="ping' was lost")


def enqueue_late(ping: Any, session: Any) -> None:
    session.commit()
    ping.using(session).enqueue()


async def aenqueue_late(ping: Any, session: Any) -> None:
    await session.commit()
    await ping.using(session).aenqueue()


def async_sessions(database: Database) -> async_sessionmaker[AsyncSession]:
    return async_sessionmaker(create_async_engine(database.async_url, poolclass=sa.NullPool))


def test_the_error_comes_once_after_the_whole_close(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: E12
    session = sessionmaker(engine)()
    enqueue_late(ping, session)
    conn = session.connection()
    ended = []
    sa.event.listen(session, "after_transaction_end", lambda *_: ended.append(True))
    with raises_loss():
        session.close()
    assert (conn.closed, ended) == (True, [True])
    with session:
        enqueue_late(ping, session)
        session.commit()
    assert len(app.jobs.list().items) == 1


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("enqueues_again", [False, True])
async def test_a_commit_through_the_driver_counts(
    app: App, ping: Any, database: Database, engine: sa.Engine, is_async: bool, enqueues_again: bool
) -> None:  # contract: E12
    def commit(session: Session) -> None:
        session.connection().connection.commit()

    def view() -> None:
        with Session(engine) as session:
            enqueue_late(ping, session)
            commit(session)
            if enqueues_again:
                ping.using(session).enqueue()

    async def async_view() -> None:
        async with async_sessions(database)() as session:
            await aenqueue_late(ping, session)
            await session.run_sync(commit)
            if enqueues_again:
                await ping.using(session).aenqueue()

    with raises_loss() if enqueues_again else nullcontext():
        await (async_view() if is_async else asyncio.to_thread(view))
    assert len((await app.jobs.alist()).items) == 1


@ANY_DATABASE
@pytest.mark.parametrize("error", [KeyError, SystemExit])
def test_another_error_is_not_masked(
    app: App, ping: Any, engine: sa.Engine, error: type[BaseException]
) -> None:  # contract: E12
    def in_block() -> None:
        with Session(engine) as session:
            enqueue_late(ping, session)
            raise error

    def in_cleanup() -> None:
        try:
            raise error
        finally:
            with Session(engine) as session:
                enqueue_late(ping, session)

    for program in in_block, in_cleanup:
        with pytest.raises(error):
            program()


async def test_an_async_session_raises_only_without_another_error(app: App, ping: Any, database: Database) -> None:
    # contract: E12
    sessions = async_sessions(database)

    async def time_out() -> None:
        async with asyncio.timeout(None) as limit, sessions() as session:
            await aenqueue_late(ping, session)
            limit.reschedule(0)
            await asyncio.Event().wait()

    with raises_loss():
        async with sessions() as session:
            await aenqueue_late(ping, session)
    with pytest.raises(TimeoutError):
        await time_out()


@ANY_DATABASE
async def test_a_scoped_session_is_always_removed(
    app: App, ping: Any, engine: sa.Engine, database: Database, caplog: pytest.LogCaptureFixture
) -> None:  # contract: E12
    scoped = scoped_session(sessionmaker(engine))
    enqueue_late(ping, scoped)
    scoped.remove()
    ascoped = async_scoped_session(async_sessions(database), asyncio.current_task)
    await aenqueue_late(ping, ascoped)
    await ascoped.remove()
    assert (scoped.registry.has(), ascoped.registry.has(), caplog.text.count("was lost")) == (False, False, 2)


@ANY_DATABASE
def test_a_dropped_session_needs_no_garbage_collection(app: App, ping: Any, engine: sa.Engine) -> None:  # contract: E12
    session = Session(engine)
    enqueue_late(ping, session)
    session.commit()
    reference = weakref.ref(session)
    gc.disable()
    try:
        del session
        assert reference() is None
    finally:
        gc.enable()


@ANY_DATABASE
def test_a_subclasses_close_gets_its_arguments_and_runs_to_its_end(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E12
    reasons: list[str] = []

    class Audited(Session):
        def close(self, reason: str = "") -> None:
            super().close()
            reasons.append(reason)

    enqueue_late(ping, session := Audited(engine))
    with raises_loss():
        session.close(reason="done")
    assert reasons == ["done"]


@ANY_DATABASE
async def test_an_async_subclasses_close_gets_its_arguments(app: App, ping: Any, database: Database) -> None:
    # contract: E12
    class Audited(AsyncSession):
        async def close(self, *, reason: str) -> None:
            await super().close()

    await aenqueue_late(ping, session := Audited(create_async_engine(database.async_url, poolclass=sa.NullPool)))
    with raises_loss():
        await session.close(reason="done")


@ANY_DATABASE
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_a_session_has_its_own_methods_again_when_its_transaction_ends(
    app: App, ping: Any, engine: sa.Engine, end: str
) -> None:  # contract: E12
    with Session(engine) as session:
        enqueue_late(ping, session)
        getattr(session, end)()
        assert not {"close", "_close_impl"} & vars(session).keys()


@ANY_DATABASE
def test_a_close_that_was_taken_before_the_enqueue_raises(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E12
    def program(then: Any) -> None:
        with ExitStack() as stack:
            stack.callback((session := Session(engine)).close)
            enqueue_late(ping, session)
            then(session)

    with raises_loss():
        program(lambda _: None)
    with pytest.raises(KeyError):
        program(lambda _: {}["missing"])
    program(Session.commit)


@contextmanager
def serving_asgi(api: FastAPI) -> Iterator[str]:
    server = uvicorn.Server(uvicorn.Config(api, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=server.run, args=([listening],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listening.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join(BOUND)


@contextmanager
def serving_wsgi(site: flask.Flask) -> Iterator[str]:
    server = make_server("127.0.0.1", 0, site)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        thread.join(BOUND)


def status_of(url: str) -> int:
    return httpx.get(url, timeout=BOUND, trust_env=False).status_code


@pytest.mark.rest
@pytest.mark.parametrize("kind", ["with", "finally", "begin", "async with", "async finally", "async begin"])
def test_a_client_of_fastapi_gets_a_500(app: App, ping: Any, engine: sa.Engine, database: Database, kind: str) -> None:
    # contract: E12
    def get_session() -> Iterator[Session]:
        sessions = sessionmaker(engine)
        with {"with": sessions, "finally": lambda: closing(sessions()), "begin": sessions.begin}[kind]() as session:
            yield session

    async def get_async_session() -> AsyncIterator[AsyncSession]:
        sessions = async_sessions(database)
        if kind == "async finally":
            session = sessions()
            try:
                yield session
            finally:
                await session.close()
        else:
            async with sessions() if kind == "async with" else sessions.begin() as session:
                yield session

    def view(how: str, session: Any = Depends(get_session, scope="function")) -> None:  # noqa: B008
        enqueue_late(ping, session)
        if how == "refuse":
            raise HTTPException(409)
        if how == "commit":
            session.commit()

    async def aview(how: str, session: Any = Depends(get_async_session, scope="function")) -> None:  # noqa: B008
        await aenqueue_late(ping, session)
        if how == "refuse":
            raise HTTPException(409)
        if how == "commit":
            await session.commit()

    api = FastAPI()
    api.get("/{how}")(aview if kind.startswith("async") else view)
    # After a commit in a `begin` block, the enqueue itself raises.
    expected = {"lose": 500} if kind.endswith("begin") else {"lose": 500, "refuse": 409, "commit": 200}
    with serving_asgi(api) as url:
        assert {how: status_of(f"{url}/{how}") for how in expected} == expected
    assert len(app.jobs.list().items) == ("commit" in expected)


@pytest.fixture
def site(migrated_database: Database) -> flask.Flask:
    made = flask.Flask("site")
    made.config["SQLALCHEMY_DATABASE_URI"] = migrated_database.sync_url
    made.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"poolclass": sa.NullPool}
    return made


@pytest.mark.rest
@pytest.mark.parametrize("kind", ["scoped", "own"])
def test_a_client_of_flask_gets_a_500_after_every_teardown(app: App, ping: Any, site: flask.Flask, kind: str) -> None:
    # contract: E12
    ended: list[str] = []
    site.teardown_appcontext(lambda _: ended.append("teardown"))  # the first one runs last
    db = SQLAlchemy(site)
    site.register_error_handler(KeyError, lambda _: ("", 422))

    @site.teardown_request
    def close(_error: object) -> None:
        if flask.request.path == "/commit":
            flask.g.session.commit()
        if kind == "own":
            flask.g.session.close()

    @site.get("/<how>")
    def view(how: str) -> Any:
        flask.g.session = db.session if kind == "scoped" else Session(db.engine)
        enqueue_late(ping, flask.g.session)
        if how == "abort":
            flask.abort(409)
        if how == "handled":
            raise KeyError
        response = flask.Response(status={"redirect": 302, "refuse": 403}.get(how, 200))
        if how == "lose":
            response.call_on_close(lambda: ended.append("response"))
        return response

    expected = {"lose": 500, "redirect": 500, "abort": 409, "handled": 422, "refuse": 403, "commit": 200}
    with serving_wsgi(site) as url:
        assert {how: status_of(f"{url}/{how}") for how in expected} == expected
    assert sorted(ended) == ["response"] + ["teardown"] * len(expected)
    assert len(app.jobs.list().items) == 1


def test_a_flask_job_or_script_fails_at_the_end_of_its_context(site: flask.Flask) -> None:  # contract: E12
    db = SQLAlchemy(site)
    with closing(Rowlock(site, max_attempts=1, timeout=60)) as jobs:
        ping = jobs.declare("ping", max_attempts=1, timeout=60)

        @jobs.job(name="late")
        def late() -> None:
            enqueue_late(ping, db.session)

        def crash() -> None:
            with site.app_context():
                enqueue_late(ping, db.session)
                raise KeyError

        with raises_loss(), site.app_context():
            enqueue_late(ping, db.session)
        assert not flask.has_app_context()
        with pytest.raises(KeyError):
            crash()
        id = late.enqueue().id
        jobs.run_burst()
        assert jobs.jobs.get(id).error_class == "rowlock.errors.TransactionMisuse"


@ANY_DATABASE
def test_a_flask_script_fails_at_the_close_of_its_own_session(
    app: App, ping: Any, site: flask.Flask, engine: sa.Engine
) -> None:  # contract: E12
    with site.app_context(), raises_loss(), Session(engine) as session:
        enqueue_late(ping, session)


@ANY_DATABASE
def test_a_flask_script_whose_teardown_closes_the_session_skips_no_teardown(
    app: App, ping: Any, site: flask.Flask, engine: sa.Engine
) -> None:  # contract: E12
    ended: list[str] = []
    site.teardown_appcontext(lambda _: ended.append("teardown"))  # the first one runs last
    site.teardown_appcontext(lambda _: flask.g.session.close())

    def script() -> None:
        with site.app_context():
            flask.g.session = Session(engine)
            enqueue_late(ping, flask.g.session)

    with raises_loss():
        script()
    assert ended == ["teardown"]
