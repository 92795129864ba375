"""Rowlock's own engines, made from a URL or after a given engine.

The application's pool is never used: its traffic could starve claims and renewals.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

from sqlalchemy import Engine, create_engine, event, make_url
from sqlalchemy.engine import URL, Connection
from sqlalchemy.exc import ArgumentError, DisconnectionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, create_async_engine
from sqlalchemy.pool import AssertionPool, QueuePool, StaticPool

from rowlock.errors import UnsupportedDatabase
from rowlock.store.dialects import DIALECTS
from rowlock.store.host_names import look_up_apart

if TYPE_CHECKING:
    from rowlock.store.db import Db

Target = str | URL | Engine | AsyncEngine
"""A database as a user gives it."""

IDLE_BEFORE_CHECK = 5.0
"""A connection that was idle for this many seconds is checked before its next use. Load balancers drop idle ones."""
POOL_SIZE, POOL_OVERFLOW = 5, 10


class PoolerFound(Exception):  # noqa: N818 - it tells what happened; the caller makes another engine
    """The first connection has led to a pooler, and its driver can't work through one. Nothing has been done yet."""


NEEDS_SESSION = "asyncpg"
"""This driver prepares every statement, which doesn't work through a pooler. There, Rowlock takes psycopg instead."""
LOGGING_NAME = "rowlock"
# SQLAlchemy's own log has statements with their parameters and rows: payloads. A program that logs everything must not
# log those, so Rowlock's engines are quiet unless their logger is asked by name, and never tell parameters (S6).
_log = logging.getLogger(f"sqlalchemy.engine.Engine.{LOGGING_NAME}")
if _log.level == logging.NOTSET:
    _log.setLevel(logging.WARNING)
# SQLAlchemy's pools would also log each connection that can't be closed. Rowlock logs an outage only once (K2).
for _kind in ("QueuePool", "AsyncAdaptedQueuePool"):
    _log = logging.getLogger(f"sqlalchemy.pool.impl.{_kind}.{LOGGING_NAME}")
    if _log.level == logging.NOTSET:
        _log.setLevel(logging.CRITICAL)


def url_of(target: Target, name: str) -> URL:
    """Return the URL of what a user gave as database `name`. Raises `UnsupportedDatabase`."""
    if isinstance(target, AsyncEngine | Engine):
        if isinstance(target.pool, StaticPool | AssertionPool):
            # Threads that share a connection end each other's transactions: what was enqueued would be gone (E8).
            raise UnsupportedDatabase(
                f"database {name!r}: its engine has a {type(target.pool).__name__}, one connection for all, and "
                f"Rowlock works on several at once; use a file instead of an in-memory SQLite database, and "
                f"leave poolclass out"
            )
        return target.url
    if isinstance(target, URL):
        return target
    text = "postgresql" + target[8:] if target.startswith("postgres:") else target
    try:
        return make_url(text)
    except ArgumentError:
        raise UnsupportedDatabase(
            f"database {name!r}: its URL can't be read as one; write sqlite:///file.db, "
            f"postgresql://…, mysql://… or mariadb://…"
        ) from None


def sync_engine(db: Db, target: Target, most: int | None, *, for_handlers: bool = False) -> Engine:
    """Make a sync engine with a pool of its own, of at most `most` connections.

    They are in autocommit mode. `for_handlers` makes sessions as a user's program has them, and more than `most` when
    they are needed.
    """
    given = isinstance(target, Engine)
    if given:
        engine = _recreated(target, roomy=for_handlers)
    else:
        url = db.dialect.sync_url(db.url)
        engine = create_engine(url, **_options(db, most, is_async=False, for_handlers=for_handlers))
    _listen(engine, db, given=given, for_handlers=for_handlers)
    return engine


def async_engine(db: Db, target: Target, most: int | None, *, for_handlers: bool = False) -> AsyncEngine:
    """Make an async engine like `sync_engine`, for the running loop."""
    given = isinstance(target, AsyncEngine) and not (db.pooler and target.dialect.driver == NEEDS_SESSION)
    if isinstance(target, AsyncEngine) and given:
        engine = AsyncEngine(_recreated(target.sync_engine, roomy=for_handlers))
    else:
        # The sync driver's async side sends a statement whole, and needs nothing of the session after it.
        sync = db.dialect.sync_url(db.url)
        url = sync if db.pooler else db.dialect.async_url(db.url)
        engine = create_async_engine(url, **_options(db, most, is_async=url != sync, for_handlers=for_handlers))
    if not db.dialect.one_writer:
        look_up_apart(engine.sync_engine.pool)
    _listen(engine.sync_engine, db, given=given, for_handlers=for_handlers)
    return engine


def _options(db: Db, most: int | None, *, is_async: bool, for_handlers: bool) -> dict[str, Any]:
    options: dict[str, Any] = {
        "logging_name": LOGGING_NAME,
        "pool_logging_name": LOGGING_NAME,
        "hide_parameters": True,
        "connect_args": db.dialect.connect_args(is_async=is_async, wait_ms=db.wait_ms),
    }
    if for_handlers:
        return options | {"pool_size": most, "max_overflow": -1}
    size, overflow = (POOL_SIZE, POOL_OVERFLOW) if most is None else (most, 0)
    options |= {"isolation_level": "AUTOCOMMIT", "pool_size": size, "max_overflow": overflow, "pool_timeout": 10}
    # Nothing is left open when a connection is returned, so the pool need not roll back: one trip less.
    return options | {"pool_reset_on_return": None}


def _recreated(given: Engine, *, roomy: bool) -> Engine:
    pool = given.pool.recreate()
    if roomy and isinstance(pool, QueuePool):  # a connection for every slot, however small the user's own pool is
        pool._max_overflow = -1  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - no other way keeps the rest
    return Engine(pool, given.dialect, given.url, logging_name=LOGGING_NAME, hide_parameters=True)


def _listen(engine: Engine, db: Db, *, given: bool, for_handlers: bool) -> None:
    """Set up each new connection.

    Everywhere READ COMMITTED and UTC. Handlers send their own SQL, so their connections have no bound on lock waits and
    no planner's settings.
    """

    def connected(dbapi_connection: Any, record: Any) -> None:
        record.info["rowlock_made"] = time.monotonic()
        try:
            set_up(dbapi_connection)
        except BaseException:
            engine.dialect.do_terminate(dbapi_connection)
            raise

    def set_up(dbapi_connection: Any) -> None:
        if for_handlers:  # on SQLite the `begin` event begins
            isolation = "AUTOCOMMIT" if db.dialect.one_writer else "READ COMMITTED"
            engine.dialect.set_isolation_level(dbapi_connection, isolation)
        else:
            # A user's engine gives a connection that isn't in autocommit mode. Not by an execution option: at each
            # return to the pool SQLAlchemy would give the session the isolation level back that the engine has (C7).
            dbapi_connection.commit()
            engine.dialect.set_isolation_level(dbapi_connection, "AUTOCOMMIT")
        db.dialect = DIALECTS[db.dialect.meet(dbapi_connection)]
        if for_handlers:
            db.dialect.on_handler_connect(dbapi_connection, db)
            dbapi_connection.commit()
        else:
            db.dialect.on_connect(dbapi_connection, db)
        if db.pooler and engine.dialect.driver == NEEDS_SESSION:
            raise PoolerFound

    def begin(conn: Connection) -> None:
        conn.exec_driver_sql(db.dialect.begin)

    # First of all: SQLAlchemy sends statements of its own, which a pooler or another kind of server may not take. But
    # with a given engine, it first has to see that engine's own isolation level.
    event.listen(engine, "connect", connected, insert=not given)
    _listen_idle(engine, db)
    if for_handlers and db.dialect.one_writer:  # its driver begins only before a row is written
        event.listen(engine, "begin", begin)


def _listen_idle(engine: Engine, db: Db) -> None:
    """Close a connection instead of using it, if others of its time failed, or if it was idle for long and is gone."""

    def taken(dbapi_connection: Any, record: Any, _proxy: Any) -> None:
        if record.info["rowlock_made"] < db.trusted_from:
            raise DisconnectionError("another connection of its time failed")
        used = record.info.get("rowlock_used")
        if used is None or time.monotonic() - used < IDLE_BEFORE_CHECK:
            return
        try:
            alive = engine.dialect.do_ping(dbapi_connection)
        except Exception as error:
            raise DisconnectionError("an idle connection is gone") from error
        if not alive:
            raise DisconnectionError("an idle connection is gone")

    def returned(_dbapi_connection: Any, record: Any) -> None:
        record.info["rowlock_used"] = time.monotonic()

    event.listen(engine, "checkout", taken)
    event.listen(engine, "checkin", returned)


async def drop(conn: AsyncConnection) -> None:
    """Close a connection on which a reply may still be on its way."""
    sync = conn.sync_connection
    if sync is not None and conn.dialect.has_terminate:
        sync.invalidate()  # not through `conn`: that would first say good-bye, and wait for an answer
    else:
        await conn.invalidate()
