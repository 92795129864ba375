"""Limit the concurrency of background queries when a worker serves many tenant schemas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager

MAX_QUERIES = 2
STALL_S = 1.0
"""After this long, a query is probably blocked. Its permit is released, so that other schemas can continue."""

Preparation = Callable[[], Awaitable[None]]


class QueryLimits:
    """The query concurrency limits of one database, for urgent queries or for the others.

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
    """Runs the background queries of one schema, one at a time. Urgent ones have a line of their own.

    `limits` has the limits of each line, by urgency. `prepare` is given if the schema's startup checks haven't passed.
    It runs before each query until it succeeds.
    """

    def __init__(self, limits: Mapping[bool, QueryLimits], prepare: Preparation | None = None) -> None:
        self._limits = limits
        self._prepare = prepare
        self._locks = {urgent: asyncio.Lock() for urgent in limits}
        self.is_failing = prepare is not None
        """Whether the schema's last query has failed."""

    @asynccontextmanager
    async def permit(self, *, urgent: bool) -> AsyncGenerator[None]:
        """Wait until the block may send a query. Raises the errors of `prepare`."""
        line = urgent and self._prepare is None  # one preparation at a time
        limits = self._limits[line]
        async with self._locks[line], limits.failing if self.is_failing else limits.healthy():
            try:
                if self._prepare is not None:
                    await self._prepare()
                    self._prepare = None
                yield
            except Exception:
                self.is_failing = True
                raise
            self.is_failing = False
