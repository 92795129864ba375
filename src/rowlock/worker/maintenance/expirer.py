"""Cancel expired jobs, and begin the compensations of a saga that has missed its deadline.

The claim itself skips expired jobs, so none starts late, however far behind this service is. But the claim can't end
them, because it never reads jobs that are on hold or in a paused queue.

Workers don't coordinate their expirers. Each skips locked rows, and checks a job again under its lock, because the job
may have been claimed or been given more time.
"""

from collections import Counter

from rowlock.model.attempts.settlement import ErrorCategory
from rowlock.model.helpers.validation import pluralize
from rowlock.model.messages.log import log
from rowlock.store.jobs.expiry import cancel_expired, next_expiry
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service, ServiceContext

MIN_POLL_S = 0.25
MAX_POLL_S = 5.0


class Expirer(Service):
    """A service that cancels expired jobs. It polls when the next job expires, and at least every 5 s."""

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("expirer"))
        self._resources = context.resources
        self._locked = 0
        """The number of locked jobs in the earlier pages of this pass."""

    async def work(self) -> float:
        """Cancel one page of expired jobs. Return the seconds until the next poll, 0 if more may remain."""
        page = await self.query(self.db.arun_if_due(cancel_expired, self._locked))
        # A missed deadline gets no warning, because it is an ending that the workflow has planned.
        expired = Counter(each.job for each in page.cancelled if each.category == ErrorCategory.EXPIRED)
        for job, count in expired.items():
            log.warning("database %r: cancelled %s of %r", self.db.name, pluralize(count, "expired job"), job)
        self._resources.events.emit_moved(page.cancelled, self.db.name, self._resources.tally)
        if page.wait_s == 0:
            self._locked += page.locked
            return 0.0
        self._locked = 0
        return min(MAX_POLL_S, max(MIN_POLL_S, page.wait_s))

    def probe(self) -> Probe:
        """Return the query for the next expiry time."""
        return Probe([next_expiry(self.db)])

    async def catch_up(self) -> None:
        """Cancel all expired jobs."""
        while await self.work() == 0:
            pass
