"""The background service that runs the compensations of sagas."""

from collections.abc import Collection

from sqlalchemy.exc import DBAPIError

from rowlock.errors import ArgumentError, DatabaseBusy
from rowlock.features.steps import cancelling, compensating
from rowlock.features.steps.compensating import Advanced
from rowlock.features.steps.waking import COMPENSATOR
from rowlock.model.attempts.settlement import State
from rowlock.store.admin.replay import Replay
from rowlock.store.probes import Probe
from rowlock.worker.background_service import Service, ServiceContext
from rowlock.worker.monitoring.events import Event
from rowlock.worker.registry import KnownVersions

PAUSE_S = 1.0


class Compensator(Service):
    """A service that checks the compensating jobs once a second, and at once when their children have ended."""

    max_idle_pause_s = 10.0

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context.db, context.health("compensator"))
        self._context = context
        self._after = 0

    def probe(self) -> Probe:
        """Return the query for compensating jobs."""
        return Probe([compensating.any_compensating(self.db)])

    def notified(self, queues: Collection[str]) -> None:
        """Check now, if this worker has ended the batch of a parent that has given up."""
        if COMPENSATOR in queues:
            self.wake()

    async def work(self) -> float:
        """Go on with one page of jobs. Return the seconds until the next poll, 0 if more may remain."""
        await self._page()
        return 0.0 if self._after else PAUSE_S

    async def catch_up(self) -> None:
        """Go on with all jobs, until each has ended or waits for a child."""
        has_changed = True
        self._after = 0
        while has_changed:
            has_changed = await self._page()
            while self._after:
                has_changed |= await self._page()

    async def _page(self) -> bool:
        """Go on with one page of jobs. Return whether any has changed."""
        ids, self._after = await self.query(self.db.aread(compensating.find_ready, self._after))
        has_changed = False
        for id in ids:
            has_stopped, has_cancelled = await self._stop_children(id)
            if advanced := await self._advance(id) if has_stopped else None:
                self._announce(advanced)
            has_changed |= has_cancelled or advanced is not None
        return has_changed

    async def _stop_children(self, id: int) -> tuple[bool, bool]:
        """Cancel a job's descendants. Return whether all have stopped, and whether this has cancelled any."""
        batches = await self.query(self.db.aread(cancelling.failed_batches, [id]))
        has_stopped = True
        has_cancelled = False
        seen = set(batches)
        while batches:
            parent = batches.pop()
            after = 0
            while after is not None:
                page = await self.query(self.db.arun(cancelling.stop_children, parent, after))
                has_stopped &= page.has_stopped
                has_cancelled |= page.has_cancelled
                batches += [each for each in page.below if each not in seen]  # keys can make a cycle
                seen.update(page.below)
                after = page.after
        return has_stopped, has_cancelled

    async def _advance(self, id: int) -> Advanced | None:
        db = self.db
        try:
            return await self.query(db.arun(compensating.advance, id, Replay(db, KnownVersions(self._context.app, db))))
        except (DBAPIError, DatabaseBusy, ArgumentError) as error:
            errors = db.dialect.errors
            if isinstance(error, DatabaseBusy) or errors.is_lock_timeout(error):
                return None  # an open transaction has the compensation's key, and must not hold up the other jobs
            if isinstance(error, DBAPIError) and (errors.is_transient(error) or not errors.is_statement_fault(error)):
                raise
            problem = f"the database has refused its next compensation ({type(error).__name__})"
        return await self.query(db.arun(compensating.halt, id, problem))

    def _announce(self, advanced: Advanced) -> None:
        context = self._context
        database = self.db.name
        events = context.resources.events
        if advanced.started is not None:
            call, enqueued = advanced.started
            events.enqueued(context.app._meter, call.job, database, [call.request], [enqueued])
        if advanced.queues:
            context.wake(advanced.queues)
        if (job := advanced.ended) is not None and job.state is State.CANCELLED:
            events.emit_moved([job], database, context.resources.tally)
        elif job is not None:
            event = Event("dead", job.id, job.job, job.queue, 0, job.category, state=job.state, database=database)
            events.gave_up(event, advanced.problem or "its compensations have run")
