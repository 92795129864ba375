"""Limit the concurrency of background queries when a worker serves many tenant schemas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager

from rowlock.store.connections.query_priority import QueryPriority, with_priority
from rowlock.store.lease_clock import monotonic

MAX_QUERIES = 2
STALL_S = 1.0
"""After this long, a query is probably blocked. Its permit is released, so that other schemas can continue."""

Preparation = Callable[[], Awaitable[None]]


class QueryLimits:
    """The query concurrency limits of one database and priority.

    Failing schemas have a separate semaphore, so they can't starve healthy schemas or exhaust the connection pool.
    """

    def __init__(self) -> None:
        self._healthy = asyncio.Semaphore(MAX_QUERIES)
        self.failing = asyncio.Semaphore(MAX_QUERIES)

    @asynccontextmanager
    async def healthy(self) -> AsyncGenerator[None]:
        """Hold a permit until the block ends, at most `STALL_S`."""
        await self._healthy.acquire()

        def release() -> None:
            if not timer.cancelled():
                timer.cancel()
                self._healthy.release()

        timer = asyncio.get_running_loop().call_later(STALL_S, release)
        try:
            yield
        finally:
            release()


class QueryLimiter:
    """Runs the background queries of one schema, one at a time for each priority.

    `prepare` is given if the schema's startup checks haven't passed. It runs before each query until it succeeds.
    """

    def __init__(self, limits: Mapping[QueryPriority, QueryLimits], prepare: Preparation | None = None) -> None:
        self._limits = limits
        self._prepare = prepare
        self._locks = {priority: asyncio.Lock() for priority in QueryPriority}
        self._failed = set[QueryPriority]()
        self.verified_at = monotonic()
        """When the version of the schema's tables was last checked."""

    def is_failing(self, priority: QueryPriority) -> bool:
        """Return whether the schema isn't prepared, or its last query of this priority or its last poll has failed."""
        return self._prepare is not None or priority in self._failed or QueryPriority.POLL in self._failed

    @asynccontextmanager
    async def permit(self, priority: QueryPriority) -> AsyncGenerator[None]:
        """Wait until the block may send a query. Raises the errors of `prepare`."""
        effective = priority if self._prepare is None else QueryPriority.UPKEEP  # one preparation at a time
        limits = self._limits[effective]
        async with self._locks[effective], limits.failing if self.is_failing(priority) else limits.healthy():
            try:
                if self._prepare is not None:
                    await with_priority(QueryPriority.BLOCKED, self._prepare())
                    self._prepare = None
                yield
            except Exception:
                self._failed.add(priority)
                raise
            self._failed.discard(priority)
