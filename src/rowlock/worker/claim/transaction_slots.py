"""Where transactional handlers get their connections from, and on SQLite their turn to write."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from time import monotonic
from typing import TYPE_CHECKING

from rowlock.store.sessions.file_lock import FileLock

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.store.sessions.handler_pool import Handlers
    from rowlock.store.sessions.handler_transaction import HandlerTransaction
    from rowlock.store.sessions.protocols import PooledSource
    from rowlock.worker.attempts.attempt import Attempt
    from rowlock.worker.monitoring.outage import ServiceHealth

LONGEST_GAP_S = 0.11
"""The longest gap between two handlers, in which others can write. A waiting writer tries again within 0.1 s."""
SHORTEST_GAP_S = 0.002
FIRST_EVERY_S = 0.1
"""How long other jobs can keep transactional ones from being claimed."""
MAX_SKIP_S = 0.25


class TransactionSlots:
    """The connections of all transactional handlers of one database."""

    def __init__(self, db: Database, health: ServiceHealth, handlers: Handlers) -> None:
        self.health = health
        health.rests()
        self.handlers = handlers
        path = db.dialect.connector.place_of_handlers(db)
        self._place = None if path is None else FileLock(path)

    def writes_wait(self) -> bool:
        """Return whether a handler of any process has the file's write lock now."""
        return self._place is not None and self._place.is_taken()

    def alone(self, source: PooledSource, others: PooledSource | None) -> WriterSlot | None:
        """Return the turns of the handlers of `source`. None if the database lets several write at once."""
        return None if self._place is None else WriterSlot(self._place, source, others)

    async def aclose(self) -> None:
        """Close the connections, but for those of handlers that still run."""
        if self._place is not None:
            self._place.give_back()
        await self.handlers.aclose()


class PooledTransactions:
    """Transactions for records that are held by leases: on any connection of the handlers' pool."""

    def __init__(self, handling: TransactionSlots, source: PooledSource) -> None:
        self.health = handling.health
        self._handlers = handling.handlers
        self._source = source

    def open(self, attempt: Attempt) -> AbstractContextManager[HandlerTransaction]:
        """Begin the transaction of a sync handler, on its thread."""
        return self._handlers.open(self._source)

    def aopen(self, attempt: Attempt, patience_s: float) -> AbstractAsyncContextManager[HandlerTransaction]:
        """Begin the transaction of an async handler."""
        return self._handlers.aopen(self._source, patience_s)

    def within(self, seconds: float) -> asyncio.Timeout:
        """Return a time limit for answers that may never come."""
        return self._handlers.within(seconds)


class WriterSlot:
    """The turn to write on SQLite. One handler of `source` has it at a time, and `others` don't need it."""

    def __init__(self, place: FileLock, source: PooledSource, others: PooledSource | None) -> None:
        self.source = source
        self.others = others
        self.token: str | None = None
        """The token of the record whose handler has the turn."""
        self._on_free: Callable[[], None] = lambda: None
        self.skip_others_until = 0.0
        """Claims leave out `others` until then (monotonic)."""
        self.goes_first_at = math.inf
        """From then on (monotonic), `source` is claimed before `others`, so that their backlog can't starve it."""
        self._first_every_s = FIRST_EVERY_S
        self._place = place
        self._since = 0.0
        self._gap: asyncio.TimerHandle | None = None

    def on_free(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the writer slot becomes free."""
        self._on_free = callback

    def take(self) -> bool:
        """Take the turn, if no handler of any process has it. This never waits."""
        if not self._place.take():
            return False
        self._since = monotonic()
        return True

    def found_no_others(self, took_s: float) -> None:
        """Pause the claims of `others`. Each reads past the whole backlog of `source`, which would slow that down."""
        self.skip_others_until = monotonic() + min(10 * took_s, MAX_SKIP_S)

    def others_started(self) -> None:
        """Note that `others` took slots, and perhaps locks, that `source` could have used."""
        self.goes_first_at = min(self.goes_first_at, monotonic() + self._first_every_s)

    def went_first(self, took_s: float) -> None:
        """Let `others` go first again, and for longer if it was slow to read past their backlog."""
        self.goes_first_at, self._first_every_s = math.inf, max(FIRST_EVERY_S, 20 * took_s)

    def hold(self, token: str | None) -> None:
        """Keep the turn for this record until `leave`. Without one, give it back."""
        self.token = token
        if token is None:
            self.skip_others_until = 0.0  # there is no backlog to read past
            self._place.give_back()

    def leave(self, loop: asyncio.AbstractEventLoop) -> None:
        """End the turn after a gap, in which others can write. The handler has ended."""
        self.token = None
        gap = min(max(monotonic() - self._since, SHORTEST_GAP_S), LONGEST_GAP_S)
        self._gap = loop.call_later(gap, self._free)

    def skip_gap(self) -> None:
        """End the turn now. In a drain by hand, nobody else writes."""
        self.skip_others_until, self.goes_first_at = 0.0, math.inf
        if self._gap is not None:
            self._gap.cancel()
            self._free()

    def _free(self) -> None:
        self._gap = None
        self._place.give_back()
        self._on_free()
