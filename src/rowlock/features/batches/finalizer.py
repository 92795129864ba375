"""Ends batches whose jobs have all ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from time import monotonic

from rowlock.features.batches.callbacks import end_batches, end_batches_of
from rowlock.features.batches.sql import PAGE, EndedPage, any_open
from rowlock.model.batched import batched
from rowlock.model.log import log
from rowlock.store.connections.database import Database
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.events import Events
from rowlock.worker.monitoring.metrics import Meter
from rowlock.worker.monitoring.outage import ServiceHealth
from rowlock.worker.runtime import fault_points

LONGEST_PAUSE_S = 5.0
"""The interval between two pages of the scan. It covers cancelled jobs, and workers that died after a settlement."""
SHORTEST_GAP_S, LONGEST_GAP_S = 0.02, 1.0
IDLE_FACTOR = 4
"""The gap between two checks of settled jobs is this many times as long as the first took, within the bounds."""


class BatchFinalizer(Service):
    """The service that ends finished batches.

    It checks the batches of the jobs that this worker settles at once, and a page of all open batches every 5 s.
    `on_enqueued` gets the queues of the enqueued callbacks and the woken parents.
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
        self._scan_at = 0.0
        self._settled: set[int] = set()
        self._soon: asyncio.TimerHandle | None = None
        self._check_at = 0.0
        self._logged: set[int] = set()

    def check_soon(self, job_id: int) -> None:
        """Schedule a check of the batches of a job that has ended. Calls before that check are coalesced."""
        self._settled.add(job_id)
        if self._soon is None:
            self._soon = asyncio.get_running_loop().call_later(max(0.0, self._check_at - monotonic()), self.wake)

    def probe(self) -> Probe:
        """Return the query for open batches."""
        return Probe([any_open(self.db)])

    async def work(self) -> float:
        """End finished batches. Return the seconds until the next poll, 0 if more may remain."""
        fault_points.hit("batches")
        if settled := self._take_settled():
            await self._check(settled)
            if (left_s := self._scan_at - monotonic()) > 0:
                return left_s
        page = self._announce(await self.query(self.db.arun_if_due(end_batches, self._after)))
        pause_s = 0.0 if page.is_full else LONGEST_PAUSE_S
        self._after, self._scan_at = page.next, monotonic() + pause_s
        return pause_s

    async def catch_up(self) -> None:
        """End all finished batches."""
        self._take_settled()
        self._after = 0
        while await self.work() == 0 or self._after:
            pass

    def _take_settled(self) -> list[int]:
        if self._soon is not None:
            self._soon.cancel()
        settled, self._settled, self._soon = sorted(self._settled), set(), None
        return settled

    async def _check(self, settled: list[int]) -> None:
        begun = monotonic()
        for part in batched(settled, PAGE):
            if self._announce(await self.query(self.db.arun_if_due(end_batches_of, part))).is_full:
                self._announce(await self.query(self.db.arun_if_due(end_batches_of, part)))
        now = monotonic()
        self._check_at = now + min(LONGEST_GAP_S, max(SHORTEST_GAP_S, IDLE_FACTOR * (now - begun)))

    def _announce(self, page: EndedPage) -> EndedPage:
        for id, cause in page.refused:
            if id not in self._logged:
                self._logged.add(id)
                message = (
                    "database %r: couldn't end batch %d, because the database refused a write (%s). The worker will "
                    "try again."
                )
                log.error(message, self.db.name, id, cause)
        for then in page.ended:
            self._events.enqueued(self._meter, then.job, self.db.name, [then.request], [then.enqueued])
        if queues := {*page.woken_queues, *(then.request.queue for then in page.ended)}:
            self._on_enqueued(queues)
        return page
