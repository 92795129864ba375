"""The async interface to a connection that holds locks on queue table rows."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from time import monotonic
from typing import TypeVar

from sqlalchemy.exc import SQLAlchemyError

from rowlock.features.queue_tables.sql.lock_session import (
    LockSession,
    LockSource,
    aopen_lock_session,
    open_lock_session,
)
from rowlock.model.settlement import Settlement
from rowlock.model.suspects import SuspectPolicy
from rowlock.store.connections import engines
from rowlock.store.connections.handler_pool import HandlerPool
from rowlock.store.driver.interrupts import cancellable, close_briefly
from rowlock.store.types import Claimed
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.runtime.threads import ThreadCall, Threads

T = TypeVar("T")


class Session:
    """One use of a connection, from a claim until all claimed rows are settled."""

    def __init__(self, threads: Threads, held: LockSession) -> None:
        self.held = held
        self._threads = threads
        self.records: Sequence[Claimed] = ()
        self.open: set[str] = set()
        """Tokens of the records that have no outcome yet."""
        self.ends: list[tuple[Attempt, Settlement]] = []
        """The settlements to write once every record has an outcome."""
        self.lost = False
        self.reserved = SuspectPolicy.NONE
        """The claim's reservation in the worker's `CrashIsolation`."""
        self.since = monotonic()
        """The monotonic time of the checkout, when the connection was last known to work."""

    def hold(self, records: Sequence[Claimed]) -> None:
        """Register the locked records. None has an outcome yet."""
        self.records = records
        self.open = {record.token for record in records}

    def renew(self) -> Session:
        """Return a new `Session` on the same connection."""
        self.held.source = None
        return Session(self._threads, self.held)

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function that uses the connection: on the event loop if the connection is async, else on a thread."""
        conn = self.held.aconnection
        if conn is None:
            return await ThreadCall(self._threads, lambda: self._on_thread(function))
        with self.held.using():
            return await cancellable(conn.run_sync(lambda _: function()))

    def _on_thread(self, function: Callable[[], T]) -> T:
        with _closing(self.held), self.held.using():
            return function()

    async def drop(self) -> None:
        """Close the connection, which releases its locks. A handler that still uses it gets an error."""
        if self.held.give_up():
            await _discard(self.held)

    async def close(self) -> None:
        """Return the connection to the pool. The connection must hold no locks."""
        held = self.held
        if held.aconnection is not None:
            await close_briefly(held.aconnection.close())
        elif not await close_briefly(ThreadCall(self._threads, held.sync.close)):
            held.cut_off()


async def opened(
    threads: Threads, handler_pool: HandlerPool, form: LockSource, timeout_s: float, *, is_async: bool
) -> Session:
    """Open a new session. Raises database errors, and `TimeoutError` after `timeout_s`."""
    if is_async:
        return Session(threads, await aopen_lock_session(handler_pool, form, timeout_s))
    async with handler_pool.db.within(timeout_s):
        held = await ThreadCall(threads, lambda: open_lock_session(handler_pool, form), unwanted=_discard_sync)
    return Session(threads, held)


@contextmanager
def working(held: LockSession) -> Generator[LockSession]:
    """Begin a sync handler's transaction, on its thread and on the connection that holds its record."""
    with _closing(held), held.using(), held.working():
        yield held


@asynccontextmanager
async def aworking(held: LockSession, handler_pool: HandlerPool, timeout_s: float) -> AsyncGenerator[LockSession]:
    """Begin an async handler's transaction on the connection that holds its record."""
    conn = held.aconnection
    assert conn is not None
    context = held.working()
    try:
        with held.using():
            async with handler_pool.db.within(timeout_s):
                await cancellable(conn.run_sync(lambda _: context.__enter__()))
            try:
                yield held
            finally:
                try:
                    async with handler_pool.db.within(timeout_s):
                        await cancellable(conn.run_sync(lambda _: context.__exit__(None, None, None)))
                except TimeoutError:  # keep the handler's outcome, and discard the connection
                    held.broken = True
    finally:
        if held.must_close:
            await _discard(held)


@contextmanager
def _closing(held: LockSession) -> Generator[None]:
    """Close the connection after the block, if another thread marked it as unusable in the meantime."""
    try:
        yield
    finally:
        if held.must_close:
            _discard_sync(held)


async def _discard(held: LockSession) -> None:
    held.forget()
    if held.aconnection is None:
        _discard_sync(held)
        return
    with suppress(SQLAlchemyError):  # the connection is already closed
        await engines.drop(held.aconnection)
    await held.aconnection.close()


def _discard_sync(held: LockSession) -> None:
    with suppress(SQLAlchemyError):
        held.sync.invalidate()
    held.sync.close()
