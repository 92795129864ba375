"""Enqueue scheduled jobs when they are due."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from time import monotonic
from typing import TYPE_CHECKING, Any

from sqlalchemy.exc import DBAPIError

from rowlock.features.schedules import sql as schedules
from rowlock.features.schedules.schedule import due_at, floor_minute
from rowlock.features.schedules.sql import CursorSnapshot, Made
from rowlock.model.job import Job
from rowlock.worker import fault_points
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.error_log import log
from rowlock.worker.monitoring.events import Events
from rowlock.worker.monitoring.metrics import Meter

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.monitoring.outage import ServiceHealth

LONGEST_PAUSE_S = 60.0
"""The maximum poll interval, because the clock can change or a cursor can be deleted."""
BUSY_PAUSE_S = 0.5
"""The pause after a pass in which another process had locked a cursor."""
_JUST_AFTER_S = 0.001  # a timer may be early by its resolution


class Scheduler(Service):
    """The service that enqueues a database's scheduled jobs. It sleeps until the next run, by the database's clock.

    An idle pass is one statement, however many schedules there are. Each of `jobs` has a schedule. `on_made` gets the
    queues of new records. Once `is_draining` returns True, the scheduler enqueues nothing more.
    """

    def __init__(
        self,
        db: Database,
        health: ServiceHealth,
        events: Events,
        meter: Meter,
        jobs: Sequence[Job[Any, Any]],
        *,
        on_made: Callable[[Collection[str]], None],
        is_draining: Callable[[], bool],
    ) -> None:
        super().__init__(db, health)
        self._events = events
        self._meter = meter
        self._jobs = sorted(jobs, key=lambda job: job.name)
        self._on_made = on_made
        self._is_draining = is_draining
        self._warned: set[str] = set()
        # Cache the next run times. They seldom change, and computing them for 1,000 schedules takes 50 ms.
        self._due_at = lru_cache(len(jobs))(due_at)

    async def work(self) -> float:
        """Enqueue the runs of up to 256 minutes for each schedule. Return the pause in seconds, 0 if more is due."""
        fault_points.hit("scheduler")
        sent = monotonic()
        snapshot = await self._read_cursors()
        due: list[Job[Any, Any]] = []
        later: list[datetime] = []
        for job in self._jobs:
            at = self._next_minute(job, snapshot)
            if at is not None and at <= floor_minute(snapshot.now):
                due.append(job)
            elif at is not None:
                later.append(at)
        made, busy = await self._make_all(due, snapshot)
        if made:
            return 0.0
        if busy:
            return BUSY_PAUSE_S
        if not later:
            return LONGEST_PAUSE_S
        pause_s = (min(later) - snapshot.now) / timedelta(seconds=1) - (monotonic() - sent) + _JUST_AFTER_S
        return min(max(pause_s, _JUST_AFTER_S), LONGEST_PAUSE_S)

    async def catch_up(self) -> None:
        """Enqueue all due runs. The test kit uses this, because its clock is frozen."""
        while await self.work() == 0.0:
            pass

    async def _read_cursors(self) -> CursorSnapshot:
        snapshot = await self.ask(self.db.aread(schedules.read))
        missing = [job for job in self._jobs if job.name not in snapshot.cursors]
        if any(not schedules.is_changed(job, snapshot.of(job)) for job in missing):
            await self.ask(self.db.arun(schedules.begin, missing, snapshot))
            snapshot = await self.ask(self.db.aread(schedules.read))
        return snapshot

    def _next_minute(self, job: Job[Any, Any], snapshot: CursorSnapshot) -> datetime | None:
        """Return the next scheduled time to enqueue. None if there is none, or the schedule is changed or paused."""
        found = snapshot.of(job)
        assert job.schedule is not None
        if schedules.is_changed(job, found):
            if job.name not in self._warned:
                self._warned.add(job.name)
                log.warning(
                    "job %r: somebody accepted another schedule than %r, so this program no longer enqueues it; "
                    "restart it with the accepted schedule",
                    job.name,
                    str(job.schedule.cron),
                )
            return None
        if not found or schedules.is_paused(found):
            return None
        return self._due_at(job.schedule, schedules.last_of(found).last_minute)

    async def _make_all(self, due: Sequence[Job[Any, Any]], snapshot: CursorSnapshot) -> tuple[bool, bool]:
        """Enqueue due runs. Return whether any schedule advanced, and whether any was locked by another process.

        If a statement fails for one schedule, the other schedules are still processed. The error is raised afterwards.
        """
        advanced = busy = False
        fault: DBAPIError | None = None
        for job in due:
            if self._is_draining():
                break
            try:
                made = await self.ask(
                    self.db.arun(schedules.materialise, job, snapshot, _hit_fault, self._events.enqueuing)
                )
            except DBAPIError as error:
                if not self.db.dialect.errors.is_statement_fault(error):
                    raise
                fault = fault or error
                continue
            advanced, busy = advanced or made is not None, busy or made is None
            if made is not None:
                self._report(job, made)
        if fault is not None:
            raise fault
        return advanced, busy

    def _report(self, job: Job[Any, Any], made: Made) -> None:
        since = f"{made.since:%Y-%m-%d %H:%M}Z"
        if made.left_out:
            log.warning(
                "job %r: %d runs since %s were missed and are left out, as catch_up says",
                job.name,
                made.left_out,
                since,
            )
        if made.skipped:
            log.info(
                "job %r: %d runs since %s are skipped, because the previous one hasn't ended",
                job.name,
                made.skipped,
                since,
            )
        if made.ids:
            self._events.enqueued(self._meter, job.name, self.db.name, made.requests, made.enqueued)
            self._on_made({job.queue})


def _hit_fault() -> None:
    fault_points.hit("cursor-advanced")
