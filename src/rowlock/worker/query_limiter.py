"""Limit the concurrency and frequency of background queries when a worker serves many tenant schemas."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from time import monotonic

MAX_QUERIES = 2
STALL_S = 1.0
"""After this long, a query is probably blocked. Its permit is released, so that other schemas can continue."""
IDLE_AFTER_S = 10.0
"""A schema is idle when this worker hasn't seen a job in it for this long."""

Preparation = Callable[[], Awaitable[None]]


class QueryLimits:
    """The query concurrency limits of one database.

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


class Unlimited:
    """The limiter of a database without tenant schemas. It permits every query at once."""

    is_failing = False

    def note_activity(self) -> None:
        """Record that the schema has work."""

    def pause(self, seconds: float, max_s: float) -> float:
        """Return a service's pause unchanged."""
        return seconds

    def permit(self) -> AbstractAsyncContextManager[None]:
        """Let the block send a query."""
        return nullcontext()


class QueryLimiter:
    """Runs the background queries of one schema, one at a time.

    `prepare` is given if the schema's startup checks haven't passed. It runs before each query until it succeeds.
    While the schema is idle, its services pause `idle_factor` times as long.
    """

    def __init__(self, limits: QueryLimits, prepare: Preparation | None = None, idle_factor: float = 1) -> None:
        self._idle_factor = idle_factor
        self._idle_at = float("-inf")
        self._limits = limits
        self._prepare = prepare
        self._lock = asyncio.Lock()
        self.is_failing = prepare is not None
        """Whether the schema's last query has failed."""

    def note_activity(self) -> None:
        """Record that the schema has work."""
        self._idle_at = monotonic() + IDLE_AFTER_S

    def pause(self, seconds: float, max_s: float) -> float:
        """Return a service's pause, extended up to `max_s` if the schema is idle."""
        if monotonic() < self._idle_at:
            return seconds
        return max(seconds, min(seconds * self._idle_factor, max_s) * random.uniform(0.8, 1))  # noqa: S311 - jitter

    @asynccontextmanager
    async def permit(self) -> AsyncGenerator[None]:
        """Wait until the block may send a query. Raises the errors of `prepare`."""
        async with self._lock, self._limits.failing if self.is_failing else self._limits.healthy():
            try:
                if self._prepare is not None:
                    await self._prepare()
                    self._prepare = None
                yield
            except Exception:
                self.is_failing = True
                raise
            self.is_failing = False
