"""Create Rowlock's own engines from a URL or from the application's engine.

The application's pool is never used, because its traffic could starve claims and renewals. Server connections are still
opened by the given engine's creator and listeners, so they get the same TLS settings and credentials.
"""

from __future__ import annotations

import asyncio
import logging
import select
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any

from sqlalchemy import Dialect, Engine, create_engine, event
from sqlalchemy.engine import URL, Connection
from sqlalchemy.exc import ArgumentError, DisconnectionError, InvalidatePoolError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, create_async_engine
from sqlalchemy.pool import AsyncAdaptedQueuePool, Pool, PoolProxiedConnection, QueuePool, reset_none

from rowlock.errors import RowlockError, UnsupportedDatabase
from rowlock.store import sockets
from rowlock.store.bridge import BridgedConnection, bridged_dialect
from rowlock.store.db import SqlContext
from rowlock.store.dialects import DIALECTS
from rowlock.store.direct import OWN
from rowlock.store.driver_errors import connect_failed, is_bad_dsn, refused, unavailable
from rowlock.store.interrupts import close_briefly, guard, interrupt_in
from rowlock.store.qualify import qualify_engine
from rowlock.store.targets import Target, given_engines

IDLE_BEFORE_CHECK = 5.0
"""A connection that was idle for this many seconds is checked before its next use. Load balancers drop idle ones.

It is also how long a server counts as writable after it has said so.
"""
MAX_LOGIN_S = 30.0
"""The longest wait for a sync login, for an application's engine whose driver has no timeout for it."""
POOL_SIZE, POOL_OVERFLOW = 5, 10
MADE_AT = "rowlock_made"
"""The entry in a connection's `info` for the monotonic time at which it was opened."""
USED_AT = "rowlock_used"
"""The entry for the monotonic time of its last use."""
WRITABLE_AT = "rowlock_writable"
"""The entry for the monotonic time at which its server was last found to accept writes."""


class PoolerFound(Exception):  # noqa: N818 - control flow, not an error
    """The first connection detected a pooler that this driver doesn't suit. The caller retries with a new engine."""


NEEDS_SESSION = "asyncpg"
"""The driver that Rowlock avoids behind a pooler when given a URL, because it prepares every statement."""
LOGGING_NAME = "rowlock"
# SQLAlchemy logs parameters and rows, which contain payloads. So Rowlock's engines ignore the root log level, and
# always hide parameters (S6).
_log = logging.getLogger(f"sqlalchemy.engine.Engine.{LOGGING_NAME}")
if _log.level == logging.NOTSET:
    _log.setLevel(logging.WARNING)
# SQLAlchemy's pools would also log each connection that can't be closed. Rowlock logs an outage only once (K2).
for _kind in ("QueuePool", "AsyncAdaptedQueuePool"):
    _log = logging.getLogger(f"sqlalchemy.pool.impl.{_kind}.{LOGGING_NAME}")
    if _log.level == logging.NOTSET:
        _log.setLevel(logging.CRITICAL)


class _OwnEngine(Engine):
    """An engine that raises Rowlock's errors when it can't connect to its server."""

    def __init__(self, db: SqlContext, pool: Pool, dialect: Dialect, url: URL, *, is_given: bool = False) -> None:
        super().__init__(pool, dialect, url, logging_name=LOGGING_NAME, hide_parameters=True)
        guard(self)
        self._db = db
        if db.dialect.has_server and not dialect.is_async:
            connect = pool._invoke_creator  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
            origin = getattr(pool._creator, "__module__", None)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
            is_custom = is_given and (bool(dialect.dispatch.do_connect) or origin != "sqlalchemy.engine.create")
            pool._creator = lambda rec: _log_in(db, connect, rec, is_custom=is_custom)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def raw_connection(self) -> PoolProxiedConnection:
        try:
            return super().raw_connection()
        except Exception as error:
            if not self._db.dialect.has_server or isinstance(error, PoolerFound):
                raise
            failure = interrupt_in(error, self.dialect) or _connect_error(self._db, error)
        raise failure


def _connect_error(db: SqlContext, error: Exception) -> RowlockError:
    """Return the error for a failed connection. Raise it outside `except`, or its context may leak the password."""
    if isinstance(error, RowlockError):
        return error
    if is_bad_dsn(db, error):
        return refused(db, error, "the connection string", "it can't be parsed")
    failure = connect_failed(db, error)
    failure.__cause__ = error
    return failure


def _log_in(db: SqlContext, connect: Callable[[Any], Any], record: Any, *, is_custom: bool) -> Any:
    """Open a driver's connection on another thread, because it has no socket yet whose shutdown would end the wait.

    This also keeps a signal's exception apart from the errors of the driver and of the application's creator.
    """
    opened: Future[Any] = Future()

    def run() -> None:
        try:
            opened.set_result(connect(record))
        except BaseException as error:  # noqa: BLE001 - the waiting thread gets it
            opened.set_exception(_connect_error(db, error) if isinstance(error, Exception) else error)

    if is_custom and sockets.user.get() is None and sockets.current_deadline.get() is None:
        run()  # outside a worker, the application's creator and listeners may read this thread's state
        return opened.result()
    thread, is_done = threading.Thread(target=copy_context().run, args=(run,), name="rowlock-login", daemon=True), False
    try:
        try:
            thread.start()
        except RuntimeError:  # there is no thread left, or the process is exiting
            run()
        else:
            thread.join(MAX_LOGIN_S)
        if not (is_done := opened.done()):
            raise unavailable(db, TimeoutError(), "the login got no answer")
        return opened.result()
    finally:
        if not is_done:
            opened.add_done_callback(lambda _: opened.exception() or opened.result().close())


def sync_engine(db: SqlContext, target: Target, max_connections: int | None, *, for_handlers: bool = False) -> Engine:
    """Create a sync engine with a pool of its own, of at most `max_connections` connections.

    Connections use autocommit. With `for_handlers`, they use ordinary transactions and the pool can overflow.
    """
    engine = _engine(db, target, max_connections, is_async=False, for_handlers=for_handlers)
    if db.max_idle_s is not None:
        _close_idle(engine, db.max_idle_s)
    return engine


def async_engine(
    db: SqlContext, target: Target, max_connections: int | None, *, for_handlers: bool = False
) -> AsyncEngine:
    """Create an async engine like `sync_engine`, for the running loop."""
    return AsyncEngine(_engine(db, target, max_connections, is_async=True, for_handlers=for_handlers))


def plain_engine(db: SqlContext, target: Target, **options: Any) -> Engine:
    """Create a sync engine without Rowlock's session settings. `options` go to `create_engine` if `target` is a URL."""
    if (given := _given(db, target, is_async=False)) is None:
        engine = _from_url(db, is_async=False, **options)
        assert engine is not None
        return engine
    source = partial(_recreated, db, given, roomy=True, is_given=True)
    return _bridged(db, source, {}) if given.dialect.is_async else source()


def _engine(
    db: SqlContext, target: Target, max_connections: int | None, *, is_async: bool, for_handlers: bool
) -> Engine:
    sizes = _pool_options(max_connections, for_handlers=for_handlers)
    given = _given(db, target, is_async=is_async)

    def direct(template: Engine, *, roomy: bool) -> _OwnEngine:
        engine = _recreated(db, template, roomy=roomy, is_given=given is not None)
        _listen(engine, db, given=given is not None, for_handlers=for_handlers)
        if not for_handlers:  # as in `_pool_options`, also for the copy of the application's pool
            engine.pool._reset_on_return = reset_none  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        return engine

    options: dict[str, Any] = (
        sizes if for_handlers else sizes | {"isolation_level": "AUTOCOMMIT", "for_claims": is_async}
    )
    template = given or _from_url(db, is_async=is_async, **options) or plain_engine(db, target, **options)
    if given is None and not for_handlers and db.dialect.connector.driver_always_sends_rollback:
        # Skip the ROLLBACK round trip. Set an attribute, because SQLAlchemy before 2.0.43 rejects the argument.
        template.dialect.skip_autocommit_rollback = True
    if template.dialect.is_async == is_async:
        engine = direct(template, roomy=for_handlers)
    else:
        engine = _bridged(db, partial(direct, template, roomy=True), sizes)
    if translated := template.get_execution_options().get("schema_translate_map"):  # for the application's tables
        engine.update_execution_options(schema_translate_map=translated)
    _listen_idle(engine, db)
    if not for_handlers:
        engine.update_execution_options(**{OWN: True})
        _listen_read_only(engine, db)
    qualify_engine(engine, db)
    return engine


def _given(db: SqlContext, target: Target, *, is_async: bool) -> Engine | None:
    """Return the application's engine to connect through, preferring an engine that matches `is_async`."""
    engines = given_engines(target)
    for engine in engines:
        if engine.dialect.is_async == is_async:
            return engine
    return engines[0] if engines and db.dialect.has_server else None  # a SQLite file is opened by its path


def _from_url(db: SqlContext, *, is_async: bool, for_claims: bool = False, **options: Any) -> Engine | None:
    pinned = None if is_async else db.pinned_recipe
    if (recipe := pinned or db.dialect.connector.recipe(db, is_async=is_async)) is None:
        return None
    options |= {"connect_args": recipe.connect_args, "pool_logging_name": LOGGING_NAME}
    try:
        if is_async:
            engine = create_async_engine(recipe.url, poolclass=AsyncAdaptedQueuePool, **options).sync_engine
        else:
            engine = create_engine(recipe.url, **options)
    except (ArgumentError, ValueError) as error:
        raise UnsupportedDatabase(f"Database {db.name!r}: its URL is invalid: {error}") from error
    if for_claims:  # first, because the recipe's listener opens the connection
        db.dialect.connector.allow_scripts(engine)
    if recipe.do_connect is not None:
        event.listen(engine, "do_connect", recipe.do_connect)
    return engine


def _pool_options(max_connections: int | None, *, for_handlers: bool) -> dict[str, Any]:
    if for_handlers:
        return {"pool_size": max_connections, "max_overflow": -1}
    size, overflow = (POOL_SIZE, POOL_OVERFLOW) if max_connections is None else (max_connections, 0)
    # Returned connections have no open transaction, so skip the pool's ROLLBACK and save a round trip.
    return {"pool_size": size, "max_overflow": overflow, "pool_timeout": 10, "pool_reset_on_return": None}


def _recreated(db: SqlContext, template: Engine, *, roomy: bool, is_given: bool) -> _OwnEngine:
    pool = template.pool.recreate()
    if roomy and isinstance(pool, QueuePool):  # allow one connection per slot, whatever the application's pool size
        pool._max_overflow = -1  # noqa: SLF001 - SQLAlchemy has no public setter
    return _OwnEngine(db, pool, template.dialect, template.url, is_given=is_given)


def _bridged(db: SqlContext, make_source: Callable[[], Engine], pool_options: dict[str, Any]) -> _OwnEngine:
    """Create an async engine on the connections of a sync one, or the other way round."""
    source = make_source()
    dialect = bridged_dialect(source.dialect)

    def connect() -> Any:
        nonlocal source
        try:
            # An async pool belongs to one event loop, and each bridged connection has its own.
            return BridgedConnection(make_source() if source.dialect.is_async else source)
        except BaseException:
            source = make_source()  # use a new pool, because a hung first connect keeps the old pool locked
            raise

    options = {name if name == "pool_size" else name.removeprefix("pool_"): v for name, v in pool_options.items()}
    pool_class = AsyncAdaptedQueuePool if dialect.is_async else QueuePool
    return _OwnEngine(
        db, pool_class(connect, dialect=dialect, logging_name=LOGGING_NAME, **options), dialect, source.url
    )


def _listen(engine: Engine, db: SqlContext, *, given: bool, for_handlers: bool) -> None:
    """Set up each new connection.

    All connections use READ COMMITTED and UTC. Handlers run their own SQL, so they don't get Rowlock's lock timeout or
    planner settings.
    """

    def connected(dbapi_connection: Any, record: Any) -> None:
        try:
            set_up(dbapi_connection)
        except BaseException:
            sockets.checked_out.pop(record, None)
            engine.dialect.do_terminate(dbapi_connection)
            raise

    def set_up(dbapi_connection: Any) -> None:
        if engine.driver == "mysqldb":
            sockets.remember(dbapi_connection)
        dbapi_connection.commit()  # commit the settings that the application's `connect` listeners made
        if for_handlers:  # on SQLite, the `begin` listener sends BEGIN
            isolation = "AUTOCOMMIT" if db.dialect.one_writer else "READ COMMITTED"
            engine.dialect.set_isolation_level(dbapi_connection, isolation)
        else:
            # Set autocommit on the DBAPI connection. With an execution option, SQLAlchemy would restore the engine's
            # isolation level at every checkin (C7).
            engine.dialect.set_isolation_level(dbapi_connection, "AUTOCOMMIT")
        db.use_server_dialect(DIALECTS[_server_kind(engine, db, dbapi_connection)])
        if for_handlers:
            db.dialect.connector.on_handler_connect(dbapi_connection, db)
            dbapi_connection.commit()
        else:
            db.dialect.connector.on_connect(dbapi_connection, db)
        if db.pooler and not given and engine.dialect.driver == NEEDS_SESSION:
            raise PoolerFound

    def detect_pooler(dbapi_connection: Any, _record: Any) -> None:
        db.dialect.connector.detect_pooler(dbapi_connection, db)

    def begin(conn: Connection) -> None:
        conn.exec_driver_sql(db.dialect.begin)

    # Run before SQLAlchemy's own setup queries, which a pooler or an unsupported server may reject. With the
    # application's engine, run after them, so that SQLAlchemy records that engine's isolation level.
    event.listen(engine, "connect", connected, insert=not given)
    if given and engine.driver == NEEDS_SESSION:
        event.listen(engine, "connect", detect_pooler, insert=True)
    if for_handlers and db.dialect.one_writer:  # sqlite3 would delay BEGIN until the first write
        event.listen(engine, "begin", begin)


def _server_kind(engine: Engine, db: SqlContext, dbapi_connection: Any) -> str:
    """Return the name of the server's dialect. Raises `UnsupportedDatabase`."""
    dialect = DIALECTS[db.dialect.connector.detect_dialect(dbapi_connection)]
    if not isinstance(dialect, type(DIALECTS[engine.name])):  # mysql:// works for MariaDB, but not the reverse
        raise UnsupportedDatabase(
            f"The URL of database {db.name!r} starts with {engine.name}://, but the server is {dialect.label}. Use "
            f"{dialect.name}:// instead."
        )
    return dialect.name


def is_cut(raw: Any) -> bool:
    """Return whether the server has closed the connection's socket, without sending a query.

    Return False if the platform can't tell, or if this process closed the connection.
    """
    if not hasattr(select, "poll"):  # on Windows
        return False
    try:
        with sockets.socket_of(raw) as link:
            look = select.poll()
            look.register(link, getattr(select, "POLLRDHUP", 0))  # POLLHUP and POLLERR are always reported
            return bool(look.poll(0))
    except (OSError, AttributeError, getattr(raw, "Error", OSError)):
        return False  # it is closed already


def _listen_idle(engine: Engine, db: SqlContext) -> None:
    """At checkout, discard connections that predate a connection failure, and ping those that were idle."""

    def connected(_dbapi_connection: Any, record: Any) -> None:
        record.info[MADE_AT] = time.monotonic()

    def taken(dbapi_connection: Any, record: Any, _proxy: Any) -> None:
        if record.info[MADE_AT] < db.trusted_from:
            raise DisconnectionError("the connection predates a connection failure")
        used = record.info.get(USED_AT)
        if used is None or time.monotonic() - used < IDLE_BEFORE_CHECK:
            return
        try:
            alive = engine.dialect.do_ping(dbapi_connection)
        except Exception as error:
            if interrupt := interrupt_in(error, engine.dialect, dbapi_connection):
                raise interrupt from interrupt.__cause__
            raise DisconnectionError("an idle connection is gone") from error
        if not alive:
            raise DisconnectionError("an idle connection is gone")

    def returned(_dbapi_connection: Any, record: Any) -> None:
        record.info[USED_AT] = time.monotonic()
        sockets.checked_out.pop(record, None)

    if db.dialect.has_server and not engine.dialect.is_async:
        for name in ("connect", "checkout"):  # first, because the session's setup and the ping can wait, too
            event.listen(engine, name, sockets.check_out, insert=True)
    event.listen(engine, "connect", connected)
    event.listen(engine, "checkout", taken)
    event.listen(engine, "checkin", returned)
    event.listen(engine, "detach", returned)


def _listen_read_only(engine: Engine, db: SqlContext) -> None:
    """At checkout, don't reuse a connection to a read-only server, because a new one may reach the primary.

    A former primary refuses writes, but answers reads with old rows, so a process that only reads would stay there.
    """
    if (query := db.dialect.connector.read_only_query) is None:
        return

    def taken(dbapi_connection: Any, record: Any, _proxy: Any) -> None:
        if not may_be_read_only(db, record.info):
            return
        is_new = USED_AT not in record.info
        try:
            cursor = dbapi_connection.cursor()
            cursor.execute(query)
            (is_read_only,) = cursor.fetchone()
            cursor.close()
        except asyncio.CancelledError:
            db.expire_connections()  # if one connection hangs, the others probably do too
            raise
        except Exception as error:
            if interrupt := interrupt_in(error, engine.dialect, dbapi_connection):
                raise interrupt from interrupt.__cause__
            if is_new:
                raise
            raise InvalidatePoolError("the connection is gone") from error  # so are the others, probably
        if not is_read_only:
            record.info[WRITABLE_AT] = time.monotonic()
        elif not is_new:  # a new connection may read, because there is no better one
            raise DisconnectionError("the server is read-only")

    event.listen(engine, "checkout", taken)


def may_be_read_only(db: SqlContext, info: dict[Any, Any]) -> bool:
    """Return whether a connection's server must be asked again. A pooler chooses the server itself."""
    return not db.pooler and time.monotonic() - info.get(WRITABLE_AT, -inf) >= IDLE_BEFORE_CHECK


def _close_idle(engine: Engine, seconds: float) -> None:
    """Close the pool's unused connections this long after one is returned. So busy processes take turns, too."""
    is_due = threading.Lock()

    def close() -> None:
        is_due.release()
        engine.pool.dispose()

    def returned(*_: object) -> None:
        if is_due.acquire(blocking=False):
            timer = threading.Timer(seconds, close)
            timer.daemon = True
            try:
                timer.start()
            except RuntimeError:  # there is no thread left, or the process is exiting
                is_due.release()

    event.listen(engine, "checkin", returned)


def has_worked_since(conn: Connection, _db: SqlContext, since: float) -> bool:
    """Return whether this connection was opened before the monotonic time `since`. Raises if it no longer works."""
    conn.exec_driver_sql("SELECT 1")
    return conn.info.get(MADE_AT, since) < since


async def drop(conn: AsyncConnection) -> None:
    """Close a connection that may have a query in flight."""
    sync = conn.sync_connection
    if sync is not None and conn.dialect.has_terminate:
        sync.invalidate()  # `conn.invalidate()` would close gracefully and wait for the server
    else:
        await close_briefly(conn.invalidate())
