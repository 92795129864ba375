"""A worker's own pool of connections for its handlers' transactions, and for sessions that hold records."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from rowlock.features.queue_tables.sql.lock_session import LockSession
from rowlock.store import engines
from rowlock.store.driver_errors import translated
from rowlock.store.sessions.handler_transaction import HandlerTransaction

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.store.sessions.protocols import LockSource, PooledSource


class Handlers:
    """A pool of `size` connections. More are opened when needed, and closed after use."""

    def __init__(self, db: Database, size: int) -> None:
        self._db = db
        self.size = size
        self._lock = threading.Lock()
        self._engine: Engine | None = None
        self._async_engine: AsyncEngine | None = None

    @contextmanager
    def open(self, source: PooledSource) -> Generator[HandlerTransaction]:
        """Begin a transaction for a sync handler, on the handler's thread. Roll it back unless it was committed."""
        with translated(self._db):
            transaction = self._made(source)
        try:
            with translated(self._db):
                transaction.begin()
            yield transaction
        finally:
            transaction.abandon()
            transaction.close()

    def _made(self, source: PooledSource) -> HandlerTransaction:
        return HandlerTransaction(self._db, source, self._sync().connect())

    @asynccontextmanager
    async def aopen(self, source: PooledSource, patience_s: float) -> AsyncGenerator[HandlerTransaction]:
        """Begin a transaction for an async handler. Close its connection if the handler was cancelled.

        A cancelled handler may have left a reply on its way. Raises TimeoutError if it can't begin within `patience_s`.
        """
        async with self.within(patience_s):  # outside, so that a timeout isn't translated
            with translated(self._db):
                conn = await self._async().connect()
        assert conn.sync_connection is not None
        transaction = HandlerTransaction(self._db, source, conn.sync_connection, conn)
        try:
            async with self.within(patience_s):
                with translated(self._db):
                    await conn.run_sync(lambda _: transaction.begin())
            yield transaction
        except (asyncio.CancelledError, TimeoutError):
            transaction.dropped = True
            raise
        finally:
            await self._end(transaction, conn, patience_s)

    def hold(self, form: LockSource) -> LockSession:
        """Return a session that can hold records, for sync handlers. Call it on a thread that may wait."""
        with translated(self._db):
            held = LockSession(self._db, form, self._sync().connect())
            try:
                held.greet()
            except BaseException:
                held.abandon()
                held.close()
                raise
        return held

    async def ahold(self, form: LockSource, patience_s: float) -> LockSession:
        """Return a session that can hold records, for async handlers. Raises TimeoutError after `patience_s`."""
        async with self.within(patience_s):
            with translated(self._db):
                conn = await self._async().connect()
                assert conn.sync_connection is not None
                held = LockSession(self._db, form, conn.sync_connection, conn)
                try:
                    await conn.run_sync(lambda _: held.greet())
                except BaseException:
                    await engines.drop(conn)
                    await conn.close()
                    raise
        return held

    def within(self, seconds: float) -> asyncio.Timeout:
        """Limit how long to wait for a server's answer. SQLite has no network, and limits its own waits."""
        return asyncio.timeout(None if self._db.dialect.one_writer else seconds)

    async def _end(self, transaction: HandlerTransaction, conn: AsyncConnection, patience_s: float) -> None:
        def end(_: object) -> None:
            transaction.abandon()
            transaction.close()

        if not transaction.dropped:
            try:
                async with self.within(patience_s):
                    await conn.run_sync(end)
            except TimeoutError:
                transaction.dropped = True
        if transaction.dropped:
            transaction.forget()
            await engines.drop(conn)
            await conn.close()

    def close(self) -> None:
        """Close the connections that no handler uses now."""
        engine, self._engine = self._engine, None
        if engine is not None:
            engine.dispose()

    async def aclose(self) -> None:
        """Close the sync and the async connections that no handler uses now."""
        engine, self._async_engine = self._async_engine, None
        if engine is not None:
            await engine.dispose()
        self.close()

    def _sync(self) -> Engine:
        with self._lock:  # the first handlers can start on several threads at once
            if self._engine is None:
                self._engine = engines.sync_engine(self._db, self._db.target, max(1, self.size), for_handlers=True)
            return self._engine

    def _async(self) -> AsyncEngine:
        if self._async_engine is None:
            self._async_engine = engines.async_engine(self._db, self._db.target, max(1, self.size), for_handlers=True)
        return self._async_engine
