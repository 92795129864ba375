"""Ends batches whose jobs have all ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from time import monotonic
from typing import TYPE_CHECKING

from rowlock.features.batches.callbacks import end_batches
from rowlock.features.batches.sql import any_open
from rowlock.store.probes import Probe
from rowlock.worker import fault_points
from rowlock.worker.background_service import Service

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.monitoring.events import Events
    from rowlock.worker.monitoring.metrics import Meter
    from rowlock.worker.monitoring.outage import ServiceHealth

LONGEST_PAUSE_S = 5.0
"""The fallback poll interval. It covers cancelled jobs, and workers that died before they closed a batch."""
SOON_S = 0.1
IDLE_FACTOR = 20
"""Each poll reads every open batch, so the service then sleeps this many times as long as the poll took."""


class BatchFinalizer(Service):
    """The service that ends finished batches.

    It polls every 5 s, and soon after this worker settles a job of a batch. `on_enqueued` gets the queues of the
    enqueued callbacks.
    """

    def __init__(
        self,
        db: Database,
        health: ServiceHealth,
        events: Events,
        meter: Meter,
        *,
        on_enqueued: Callable[[Collection[str]], None],
    ) -> None:
        super().__init__(db, health)
        self._events = events
        self._meter = meter
        self._on_enqueued = on_enqueued
        self._after = 0
        self._soon: asyncio.TimerHandle | None = None
        self._soon_s = SOON_S

    def poll_soon(self) -> None:
        """Schedule a poll, because a job of a batch has ended. Calls before that poll are coalesced."""
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_later(self._soon_s, self.wake)

    def probe(self) -> Probe:
        """Return the query for open batches."""
        return Probe([any_open(self.db)])

    async def work(self) -> float:
        """End one page of finished batches. Return the seconds until the next poll, 0 if more may remain."""
        fault_points.hit("batches")
        if self._soon is not None:
            self._soon.cancel()
            self._soon = None
        begun = monotonic()
        page = await self.query(self.db.arun_if_due(end_batches, self._after))
        self._soon_s = min(LONGEST_PAUSE_S, max(SOON_S, IDLE_FACTOR * (monotonic() - begun)))
        self._after = page.next
        for then in page.ended:
            self._events.enqueued(self._meter, then.job, self.db.name, [then.request], [then.enqueued])
        if page.ended:
            self._on_enqueued({then.request.queue for then in page.ended})
        return 0.0 if page.next else LONGEST_PAUSE_S
