"""A configured database: its engines, its clock, and the methods that run store functions on it.

Rowlock's own connections use autocommit, because most frequent operations are a single statement, and BEGIN and COMMIT
would triple their round trips. Use `db.transaction(conn)` to make several statements atomic.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

from sqlalchemy import Engine
from sqlalchemy.engine import Connection
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.util import greenlet_spawn

from rowlock.errors import MissingDriver, RowlockError, UnsupportedDatabase
from rowlock.model.settings.url import masked
from rowlock.store import engines
from rowlock.store.db import SqlContext
from rowlock.store.driver_errors import is_outage, translated, unavailable
from rowlock.store.engines import PoolerFound
from rowlock.store.feature import StoreFeature
from rowlock.store.interrupts import abort, cancellable, interrupt_in
from rowlock.store.kept_connection import KeptConnection
from rowlock.store.loop_engine import LoopEngine
from rowlock.store.process_lock import ProcessLock
from rowlock.store.qualify import set_verbatim
from rowlock.store.sqlite_writer import Kind, WriterStopped, WriterThread
from rowlock.store.targets import Target, given_engines, url_of
from rowlock.store.types import SYSTEM, Clock
from rowlock.store.wakeups import Wakeups

P = ParamSpec("P")
T = TypeVar("T")
StoreFunction = Callable[Concatenate[Connection, "Database", P], T]
Arguments = tuple[Any, ...]
_INHERITED: list[object] = []
"""Engines inherited through a fork.

They are never garbage-collected, because the driver would then close connections that the parent still uses.
"""


class Database(SqlContext):
    """A named database. It creates engines lazily: one sync, one async per event loop, and new ones after a fork.

    `target` is a URL, an `Engine`, an `AsyncEngine` or both engines. `pool` is the max connections per engine (None: 5,
    plus 10 overflow). `wait_ms` is the lock timeout of Rowlock's own statements. `pooler` is True behind a transaction
    pooler such as PgBouncer. `notify` enables wake-ups between processes. Raises `UnsupportedDatabase`.
    """

    wrong_database_advice = "pass a connection to that database"
    has_async_transactions = True
    """Whether an async handler's transaction includes the application's writes."""

    def __init__(
        self,
        name: str,
        target: Target,
        *,
        clock: Clock = SYSTEM,
        pool: int | None = None,
        wait_ms: int = 2_000,
        pooler: bool = False,
        notify: bool = False,
        features: Sequence[StoreFeature] = (),
        schema: str | None = None,
    ) -> None:
        super().__init__(name, url_of(target, name), clock=clock, wait_ms=wait_ms, pooler=pooler)
        self.target = target
        self.schema = schema
        self.configured_schema = schema
        """The schema name from the settings. It differs from `schema` if the test kit has moved the tables."""
        self.features: Sequence[StoreFeature] = features
        self.pool = pool
        self.telemetry: Database | None = None
        """The separate database that stores this one's telemetry, events and audit log, if configured."""
        self.installation: str | None = None
        """The random id of this database's schema, once it was read."""
        self.for_handlers = 0
        """The connections of `pool` that are reserved for handlers' transactions in a worker of this process."""
        self.notify = notify
        self._lock = ProcessLock()
        self._forget()

    def __repr__(self) -> str:
        return f"Database({self.name!r}, {masked(str(self.url))!r})"

    @property
    def holds_by_session(self) -> bool:
        """Whether a session can claim individual rows, with row locks or advisory locks."""
        return self.dialect.row_locks

    def per_process(self, create: Callable[[Database], T]) -> T:
        """Return `create(self)`, cached per process. Features use this for state that a fork must not inherit."""
        with self._lock:
            self._after_fork()
            if create not in self._per_process:
                self._per_process[create] = create(self)
            return self._per_process[create]

    @property
    def has_connect_listeners(self) -> bool:
        """Whether the application's engine sets up its connections in event listeners."""
        events: list[Any] = [engine.pool.dispatch for engine in given_engines(self.target)]
        modules = [getattr(listener, "__module__", "") for on in events for listener in (*on.connect, *on.checkout)]
        return any(not module.startswith(("sqlalchemy.", "opentelemetry.")) for module in modules)

    @property
    def writes_alone(self) -> bool:
        """Whether a handler's transaction blocks all other writers, including lease renewal (SQLite)."""
        return self.dialect.one_writer

    def driver_problem(self, *, is_async: bool = False) -> str | None:
        """Return an error message if a driver is missing or a URL option is unsupported, otherwise None."""
        needs_url = not given_engines(self.target) if self.dialect.has_server else is_async
        try:
            if needs_url:
                self.dialect.connector.recipe(self, is_async=is_async)
        except (MissingDriver, UnsupportedDatabase) as error:
            return str(error)
        return None

    def clone(self) -> Database:
        """Return a copy with a separate connection pool, for a thread that must not wait for the shared pool."""
        return self.per_process(Database._copy) if self.has_tenants else self._copy()

    def with_own_pool(self, size: int | None, *, wait_ms: int) -> Database:
        """Return a copy with up to `size` connections of its own, and with a lock timeout of at most `wait_ms`."""
        copy = self._copy()
        copy.pool, copy.wait_ms = size, min(self.wait_ms, wait_ms)
        return copy

    def _copy(self) -> Database:
        return Database(
            self.name,
            self.target,
            clock=self.clock,
            pool=self.pool,
            wait_ms=self.wait_ms,
            pooler=self.pooler,
            features=self.features,
            schema=self.schema,
        )

    # --- running functions of the store -------------------------------------------------------------------

    def run(self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function(conn, db, …)` on Rowlock's own connection, in this thread."""
        with translated(self):
            return self._on_connection(self.engine(), function, args, kwargs)

    async def arun(self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Async version of `run`. On SQLite, queued calls are batched into one transaction."""
        return await self._arun(Kind.WRITE, function, args, kwargs)

    async def arun_if_due(self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `arun`, for a function that polls first and writes only if it finds work."""
        return await self._arun(Kind.SEEK, function, args, kwargs)

    async def aread(self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """`arun` for a function that only reads. On SQLite it never takes the write lock."""
        return await self._arun(Kind.READ, function, args, kwargs)

    async def aread_concurrently(self, function: StoreFunction[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """`aread` for a caller with an open transaction.

        On SQLite it bypasses the writer thread, which may be waiting for that transaction's write lock.
        """
        return await self._arun(Kind.CONCURRENT_READ, function, args, kwargs)

    async def _arun(self, kind: Kind, function: Callable[..., T], args: Arguments, kwargs: Mapping[str, Any]) -> T:
        with translated(self):
            if self.dialect.one_writer:
                if kind is Kind.CONCURRENT_READ:
                    return await asyncio.to_thread(self.run, function, *args, **kwargs)
                while True:
                    try:
                        return await self._writer_thread().submit(kind, function, args, kwargs)
                    except WriterStopped:
                        continue  # closed concurrently; the retry starts a new writer thread
            while True:
                engine = self.async_engine()
                try:
                    # `AsyncConnection` would take three greenlets and a task for this.
                    call = greenlet_spawn(self._on_kept_connection, engine.sync_engine, function, args, kwargs)
                    return await cancellable(call)
                except PoolerFound:
                    await self._dispose(engine)  # the next engine uses a driver that suits a pooler

    def _on_connection(
        self, engine: Engine, function: Callable[..., T], args: Arguments, kwargs: Mapping[str, Any]
    ) -> T:
        with engine.connect() as conn:
            return self._call(conn, function, args, kwargs)

    def _on_kept_connection(
        self, engine: Engine, function: Callable[..., T], args: Arguments, kwargs: Mapping[str, Any]
    ) -> T:
        kept = self._kept_here()
        with engine.connect() if kept is None else kept.connect(engine) as conn:
            return self._call(conn, function, args, kwargs)

    def _call(self, conn: Connection, function: Callable[..., T], args: Arguments, kwargs: Mapping[str, Any]) -> T:
        """Call a store function. Invalidate the connection after an outage or an interrupt."""
        if self.tenant is not None:
            set_verbatim(conn, self, verbatim=False)
        try:
            if not self.pooler:
                return function(conn, self, *args, **kwargs)
            with self.transaction(conn):  # behind a pooler, settings last for only one transaction
                return function(conn, self, *args, **kwargs)
        except BaseException as error:
            # On SQLite, an interrupt's traceback can keep an unread cursor, and with it the write lock.
            may_hold = self.dialect.one_writer and not isinstance(error, RowlockError)
            if not isinstance(error, Exception) or (may_hold and interrupt_in(error, conn.dialect)):
                if isinstance(error, asyncio.CancelledError):
                    # If one connection hangs, the others probably do too. Timing out on each would delay recovery.
                    self.expire_connections()
                if not conn.invalidated:
                    abort(conn)
                    conn.invalidate()
                raise
            if isinstance(error, PendingRollbackError) and conn.invalidated:
                # Cleanup code, such as a lock release, used the lost connection. Report the original error.
                raise unavailable(self, error.__context__ or error) from error
            if is_outage(self, error):
                conn.invalidate()
                if self.dialect.errors.is_read_only(error):
                    # Connections to a server that was demoted can stay read-only forever (K2).
                    self.expire_connections()
            raise

    # --- transactions for application code ------------------------------------------------------------------

    def handler_lock_file(self) -> Path | None:
        """Return the lock file that serializes handlers' transactions, or None if they need none."""
        return self.dialect.connector.handler_lock_file(self)

    def ambient_connection(self) -> AbstractContextManager[Connection | None]:
        """Yield the connection of a web framework's open transaction, or None. Used when the caller passes none."""
        return nullcontext()

    def in_framework_transaction(self) -> bool:
        """Return whether application code has opened a web framework's transaction on this thread."""
        return False

    def on_framework_thread(self, function: Callable[[], T]) -> Awaitable[T] | None:
        """Run `function` on the thread that has the caller's `ambient_connection`. Return None without a framework."""
        return None

    def framework_transaction(self, source: Any, timeout_s: float | None) -> AbstractContextManager[Any] | None:
        """Return a `HandlerTransaction` on a web framework's connection, or None to use Rowlock's own."""
        return None

    @contextmanager
    def begin(self) -> Generator[Connection]:
        """Open a transaction. Commit it at the end of the block, or roll it back.

        These transactions can be long, and would starve the worker's pool. They use a separate pool, which keeps one
        connection and opens more as needed.
        """
        engine = self.block_engine()
        with translated(self):
            conn = engine.connect()
        with conn, conn.begin() as transaction:
            yield conn
            with translated(self):
                transaction.commit()

    @asynccontextmanager
    async def abegin(self) -> AsyncGenerator[AsyncConnection]:
        """`begin` for coroutines. On SQLite this needs an async driver."""
        engine = self.async_engine(for_blocks=True)
        with translated(self):
            try:
                conn = await cancellable(engine.connect())
            except PoolerFound:
                await self._dispose(engine)
                conn = await cancellable(self.async_engine(for_blocks=True).connect())
        try:
            async with conn.begin() as transaction:
                yield conn
                with translated(self):
                    await cancellable(transaction.commit())
        finally:
            if not self._pools_async_blocks:
                await conn.invalidate()
            await cancellable(conn.close())

    @property
    def _pools_async_blocks(self) -> bool:
        # Connecting to SQLite is cheap, and an open aiosqlite connection's thread can block process exit.
        return self.dialect.has_server

    # --- engines ------------------------------------------------------------------------------------------

    def engine(self) -> Engine:
        """Return the sync engine of this process."""
        with self._lock:
            self._after_fork()
            if self._engine is None:
                self._engine = engines.sync_engine(self, self.target, self._max_connections())
            return self._engine

    def block_engine(self) -> Engine:
        """Return the engine for the transactions of `begin`."""
        with self._lock:
            self._after_fork()
            if self._block_engine is None:
                self._block_engine = engines.sync_engine(self, self.target, 1, for_handlers=True)
            return self._block_engine

    def async_engine(self, *, for_blocks: bool = False) -> AsyncEngine:
        """Return the running event loop's async engine. Connections can't be shared between loops."""
        loop = asyncio.get_running_loop()
        with self._lock:
            self._after_fork()
            if (loop, for_blocks) not in self._async_engines:
                for old in [old for old in self._async_engines if old[0].is_closed()]:
                    self._async_engines.pop(old).engine.sync_engine.dispose(close=False)
                max_connections = 1 if for_blocks else self._max_connections()
                engine = engines.async_engine(self, self.target, max_connections, for_handlers=for_blocks)
                self._async_engines[loop, for_blocks] = LoopEngine(engine)
            return self._async_engines[loop, for_blocks].engine

    def keep_connection(self) -> None:
        """Keep a connection checked out between the calls on the running event loop, until `release_connection`.

        This does nothing if the application's engine may have its own rules for a checkout, if `pool` may leave no
        other connection, or if tenant schemas share the pool.
        """
        is_shared = self.tenant is not None or self.has_tenants
        if self.dialect.has_server and self.pool is None and not is_shared and not given_engines(self.target):
            with self._lock:
                self._after_fork()
                self._kept = self._kept or KeptConnection(self)

    async def release_connection(self) -> None:
        """Return the running event loop's kept connection to the pool, and keep no other."""
        with self._lock:
            self._after_fork()
            if (kept := self._kept_here()) is None:
                return
            self._kept = None
        await kept.close()

    def _kept_here(self) -> KeptConnection | None:
        kept = self._kept
        return kept if kept is not None and kept.loop is asyncio.get_running_loop() else None

    def close(self) -> None:
        """Close every connection of this process that needs no event loop. The next use opens new ones."""
        with self._lock:
            self._after_fork()
            closing, self._engine, self._block_engine = (self._engine, self._block_engine), None, None
            writer, self._writer = self._writer, None
        if writer is not None:
            writer.stop()
        for engine in filter(None, closing):
            engine.dispose()

    async def aclose(self) -> None:
        """Close the running event loop's connections, and all sync connections."""
        await self._dispose()
        self.close()

    async def _dispose(self, only: AsyncEngine | None = None) -> None:
        """Close and forget the engines of the running loop, or `only` one of them."""
        await self.release_connection()
        loop = asyncio.get_running_loop()
        with self._lock:
            keys = [key for key, each in self._async_engines.items() if key[0] is loop and only in (None, each.engine)]
            closing = [self._async_engines.pop(key) for key in keys]
        for each in closing:
            await each.dispose()

    def _max_connections(self) -> int | None:
        """Return the max connections per engine, excluding those reserved for handlers."""
        return None if self.pool is None else max(1, self.pool - self.for_handlers)

    def _writer_thread(self) -> WriterThread:
        with self._lock:
            self._after_fork()
            if self._writer is None:
                self._writer = WriterThread(self, lambda: self.engine().connect())
            return self._writer

    def _after_fork(self) -> None:
        if self._pid != os.getpid():
            _INHERITED.extend([self._engine, self._block_engine, self._kept, *self._async_engines.values()])
            self._forget()

    def _forget(self) -> None:
        self._engine: Engine | None = None
        self._block_engine: Engine | None = None
        self._async_engines: dict[tuple[asyncio.AbstractEventLoop, bool], LoopEngine] = {}
        self._kept: KeptConnection | None = None
        self._writer: WriterThread | None = None
        self.wakeups = Wakeups()
        self._per_process: dict[object, Any] = {}
        self.trusted_from = 0.0
        self._pid = os.getpid()
