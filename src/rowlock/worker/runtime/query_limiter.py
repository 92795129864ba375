"""Limit the concurrency of background queries when a worker serves many tenant schemas."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from typing import Any

from rowlock.store.clock import monotonic
from rowlock.store.connections.database import Database
from rowlock.store.connections.query_priority import QueryPriority, with_priority
from rowlock.store.migrations import verify_version

MAX_QUERIES = 2
STALL_S = 1.0
"""After this long, a query is probably blocked. Its permit is released, so that other schemas can continue."""
VERIFY_S = 60.0
"""A tenant schema has no heartbeat. Instead, a query checks the tables' version first, if the last check is older."""

type Preparation = Callable[[], Awaitable[None]]
type Send = Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]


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

    def __init__(
        self, db: Database, limits: Mapping[QueryPriority, QueryLimits], prepare: Preparation | None = None
    ) -> None:
        self._db = db
        self._limits = limits
        self._prepare = prepare
        self._locks = {priority: asyncio.Lock() for priority in QueryPriority}
        self._failed = set[QueryPriority]()
        self._verified_at = monotonic()
        """When the version of the schema's tables was last checked."""

    def is_failing(self, priority: QueryPriority) -> bool:
        """Return whether the schema isn't prepared, or its last query of this priority or its last poll has failed."""
        return self._prepare is not None or priority in self._failed or QueryPriority.POLL in self._failed

    def needs_query(self, priority: QueryPriority) -> bool:
        """Return whether the schema must pass a query through `permit` before it claims, which needs no permit.

        That keeps a failing schema out of the way of the others, and checks the tables' version in time.
        """
        return self.is_failing(priority) or self._must_verify()

    def _must_verify(self) -> bool:
        return self._db.tenant is not None and monotonic() > self._verified_at + VERIFY_S

    @asynccontextmanager
    async def permit(self, priority: QueryPriority, send: Send) -> AsyncGenerator[None]:
        """Wait until the block may send a query. Raises the errors of `prepare` and of the version's check.

        `send` awaits that check with the service's timeout.
        """
        effective = priority if self._prepare is None else QueryPriority.UPKEEP  # one preparation at a time
        limits = self._limits[effective]
        async with self._locks[effective], limits.failing if self.is_failing(priority) else limits.healthy():
            try:
                if self._prepare is not None:
                    await with_priority(QueryPriority.BLOCKED, self._prepare())
                    self._prepare = None
                if self._must_verify():
                    await send(self._db.aread(verify_version))
                    self._verified_at = monotonic()
                yield
            except Exception:
                self._failed.add(priority)
                raise
            self._failed.discard(priority)
