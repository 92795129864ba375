"""The order in which a worker's queries get its few connections. Other queries use the callers' pool."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum, auto
from typing import NamedTuple

MAX_LOCK_WAIT_MS = 5_000
"""The longest lock timeout of a worker's query. It ends before the deadline, so a lock isn't taken for silence."""


class QueryPriority(IntEnum):
    """The priority of a worker's query. The first two go first. The others go by arrival, so that none starves."""

    URGENT = auto()
    """Renewals, and the polls that find cancel requests. One connection stays free for them."""
    SETTLE = auto()
    CLAIM = auto()
    POLL = auto()
    """A poll of tenant schemas."""
    UPKEEP = auto()
    """This priority and the next leave a third of the other connections to claims and settlements."""
    BLOCKED = auto()
    """A query that will probably wait for a lock. These get at most a third."""


class Query(NamedTuple):
    """The priority and the deadline of a worker's query."""

    priority: QueryPriority
    deadline: asyncio.Timeout
    task: object


_query: ContextVar[Query | None] = ContextVar("rowlock_query", default=None)


def current_query() -> Query | None:
    """Return the query that `with_priority` awaits in this task. New tasks and threads don't inherit it."""
    query = _query.get()
    with suppress(RuntimeError):  # this thread has no event loop
        if query is not None and query.task is asyncio.current_task():
            return query
    return None


async def with_priority[T](
    priority: QueryPriority, statement: Awaitable[T], deadline: asyncio.Timeout | None = None
) -> T:
    """Await a call of a `Database` on the worker's own connections. Raises `TimeoutError` at the `deadline`."""
    outer = _query.get()
    async with deadline or asyncio.timeout(None) as entered:
        _query.set(Query(priority, entered, asyncio.current_task()))
        try:
            return await statement
        finally:
            _query.set(outer)


class PrioritySemaphore:
    """A semaphore for `size` connections that follows the rules of `QueryPriority`."""

    def __init__(self, size: int) -> None:
        shared = max(2, size - 1)
        third = max(1, shared // 3)
        self._limits = {
            QueryPriority.URGENT: size,
            QueryPriority.SETTLE: shared,
            QueryPriority.UPKEEP: shared - third,
            QueryPriority.BLOCKED: third,
        }
        """The most connections that a priority and all lower ones use together."""
        self._running: list[QueryPriority] = []
        self._waiting: list[tuple[QueryPriority, asyncio.Future[None]]] = []

    async def acquire(self, priority: QueryPriority) -> None:
        """Wait until a query of this priority may use a connection."""
        if not self._running or self._has_room(priority):
            self._running.append(priority)
            return
        permit = asyncio.get_running_loop().create_future()
        self._waiting.append((priority, permit))
        try:
            await permit
        except asyncio.CancelledError:
            if not permit.cancelled():
                self.release(priority)
            raise
        finally:
            self._waiting.remove((priority, permit))

    def release(self, priority: QueryPriority) -> None:
        """Release a query's permit, and pass it on."""
        self._running.remove(priority)
        for waiting, permit in sorted(self._waiting, key=lambda each: min(each[0], QueryPriority.CLAIM)):
            if not permit.done() and self._has_room(waiting):
                self._running.append(waiting)
                permit.set_result(None)

    def _has_room(self, priority: QueryPriority) -> bool:
        limits = ((first, limit) for first, limit in self._limits.items() if first <= priority)
        return all(sum(each >= first for each in self._running) < limit for first, limit in limits)
