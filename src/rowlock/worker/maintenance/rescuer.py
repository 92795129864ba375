"""Requeue the jobs of dead workers, and finish jobs that were cancelled or have no attempts left."""

from collections.abc import Callable, Collection
from functools import partial

from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.validation import pluralize
from rowlock.model.messages.log import log
from rowlock.store.connections.database import Database
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.store.jobs.rescue import fail_exhausted, next_rescue, rescue
from rowlock.store.probes import Probe
from rowlock.store.types.leases import MovedJob
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.outage import ServiceHealth
from rowlock.worker.runtime import fault_points
from rowlock.worker.state.resources import WorkerResources

MAX_BATCH = 200
"""Max jobs per step."""
LONGEST_PAUSE_S = 5.0


class Rescuer(Service):
    """A service that polls for expired leases, four times per shortest lease and at least every 5 s.

    `on_found` gets the queues of requeued jobs, so that this worker can claim them at once.
    """

    def __init__(
        self,
        db: Database,
        health: ServiceHealth,
        resources: WorkerResources,
        *,
        shortest_lease_s: float,
        on_found: Callable[[Collection[str]], None],
    ) -> None:
        super().__init__(db, health)
        self._resources = resources
        self._pause_s = min(LONGEST_PAUSE_S, shortest_lease_s / 4)
        self._on_found = on_found
        self._cancelled_up_to = 0

    async def work(self) -> float:
        """Process one batch each of cancel requests, expired leases and exhausted jobs. Return 0 if more remain."""
        fault_points.hit("rescuer")
        # Cancel first, or the next steps would requeue cancelled jobs or mark them dead.
        more = await self._cancel()
        crashed = not self.health.outage.is_recent
        rescued = await self.query(self.db.arun_if_due(partial(rescue, crashed=crashed), MAX_BATCH))
        if rescued:
            # The others have a known outcome, or no attempts left. Each of them gets a line of its own.
            if requeued := sum(record.state is State.PENDING and record.outcome is None for record in rescued):
                log.warning("database %r: requeued %s whose worker is gone", self.db.name, pluralize(requeued, "job"))
            # A worker that was killed during its shutdown couldn't log its jobs.
            if interrupted := sum(record.outcome == "interrupted" for record in rescued):
                log.info("database %r: a shutdown has interrupted %s", self.db.name, pluralize(interrupted, "job"))
            self._emit(rescued, rescued=True)
            self._on_found({record.queue for record in rescued})
        # The events above are emitted first, so that a failure here can't lose them.
        exhausted = await self.query(self.db.arun_if_due(fail_exhausted, MAX_BATCH))
        if exhausted:
            log.warning(
                "database %r: gave up on %s with no attempts left or with invalid limits. Run `rowlock jobs list` "
                "with `--state dead` or `--state blocked` for details.",
                self.db.name,
                pluralize(len(exhausted), "job"),
            )
            self._emit(exhausted)
        return 0.0 if more or MAX_BATCH in (len(rescued), len(exhausted)) else self._pause_s

    def probe(self) -> Probe:
        """Return the queries for the next job to rescue, end or cancel."""
        return next_rescue(self.db)

    async def _cancel(self) -> bool:
        """Apply one page of cancel requests for jobs without a worker. Return whether there are more."""
        page = await self.query(self.db.arun_if_due(apply_cancels, self._cancelled_up_to))
        self._cancelled_up_to = page.next or 0
        if page.records:
            log.info(
                "database %r: cancelled %s whose worker is gone", self.db.name, pluralize(len(page.records), "job")
            )
            self._emit(page.records)
        return page.next is not None

    def _emit(self, records: list[MovedJob], *, rescued: bool = False) -> None:
        self._resources.events.emit_moved(records, self.db.name, self._resources.tally, rescued=rescued)
