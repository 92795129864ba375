"""Release the ordered job behind one that has ended without a claim, such as by a cancel.

The claim itself keeps the order, and parks the jobs whose turn hasn't come (`store/jobs/ordering.py`). This service
ensures that none stays parked forever. The cancel's own transaction can't do that reliably, because a claim may be
parking the next job at that moment. So the releaser acts on the cancel's follow-up.
"""

from collections.abc import Collection, Sequence

from rowlock.store.jobs import ordering
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service, ServiceContext
from rowlock.worker.state.job_hooks import Query

PASS_PAUSE_S = 2.0
PAGE_PAUSE_S = 0.1


class Releaser(Service):
    """A service that releases the jobs behind those that have a follow-up.

    A release skips locked jobs. So it also checks the oldest job of every ordered lock, in passes that are 2 s apart.
    """

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("releaser"))
        self._wake = context.wake
        self._after: ordering.LockName = ordering.START

    async def follow_up(self, query: Query, job_ids: Sequence[int]) -> Collection[int]:
        """Release the next jobs of these jobs' ordered locks."""
        if queues := await query(self.db.arun_if_due(ordering.release_behind, job_ids)):
            self._wake(queues)
        return ()

    async def work(self) -> float:
        """Check one page of locks. Return the seconds until the next."""
        page = await self.query(self.db.arun_if_due(ordering.release_first_jobs, self._after))
        self._after = page.after
        if page.queues:
            self._wake(page.queues)
        return PASS_PAUSE_S if page.after == ordering.START else PAGE_PAUSE_S

    def probe(self) -> Probe:
        """Return the query for any unfinished ordered job."""
        return Probe([ordering.any_ordered(self.db)])

    async def catch_up(self) -> None:
        """Check all locks."""
        self._after = ordering.START
        await self.work()
        while self._after != ordering.START:
            await self.work()
