"""List, run, pause and resume schedules: `app.schedules`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any, TypeVar, Unpack

from rowlock.admin.filters import ActionOptions, checked_by
from rowlock.connections import Async, Sync, arun, run
from rowlock.databases import pick
from rowlock.errors import InvalidState, NotFound
from rowlock.features.schedules import sql as schedules
from rowlock.features.schedules.schedule import due_at
from rowlock.features.schedules.sql import Cursor, CursorSnapshot
from rowlock.model.job import Job
from rowlock.model.job_options import job_name
from rowlock.model.validation import did_you_mean, shown
from rowlock.store.database import Database
from rowlock.store.operation import Operation
from rowlock.worker.application import AppView
from rowlock.worker.monitoring.events import Events
from rowlock.worker.registry import jobs_of

T = TypeVar("T")


class ScheduleState(StrEnum):
    """The state of a schedule, compared with its cursor (the row that stores its position)."""

    OK = "ok"
    NEW = "new"
    """No worker has seen the schedule yet. The schedule starts when the first worker sees it."""
    CHANGED = "changed"
    """The cron expression has changed. Workers refuse to start until the change is accepted."""
    PAUSED = "paused"
    """The schedule enqueues no jobs until it is resumed."""
    GONE = "gone"
    """The database knows the schedule, but this application doesn't declare it."""


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """One schedule, as it is now. Times are aware and in UTC."""

    name: str
    """The job's name."""
    database: str
    state: ScheduleState
    cron: str | None
    """The cron expression, or None if this application doesn't declare the schedule."""
    last: datetime | None
    """The scheduled time of the most recent run, or None."""
    next: datetime | None
    """The time of the next run, or None if the schedule is removed, changed or paused."""
    lag: timedelta
    """How overdue the next run is. Close to zero while a worker is running."""
    last_minute: datetime | None
    """The time up to which all runs have been enqueued or skipped."""
    timezone: str = "UTC"
    """The time zone of the cron expression."""


class Schedules:
    """The schedules of an application, for operators."""

    def __init__(self, program: AppView) -> None:
        self._program = program

    def list(self) -> list[ScheduleInfo]:
        """Return all schedules that this application declares or its databases store, by database and name."""
        databases = self._program.databases.values()
        return [info for db in databases for info in self._infos(db, db.run(schedules.read))]

    async def alist(self) -> list[ScheduleInfo]:
        """`list` for async code, with the same arguments, result and errors."""
        databases = self._program.databases.values()
        return [info for db in databases for info in self._infos(db, await db.aread(schedules.read))]

    def accept(self, name: str, *, by: str | None = None, connection: Sync | None = None) -> bool:
        """Accept a schedule's changed cron expression. It applies from now on, and missed runs are skipped.

        Args:
            name: The name of the scheduled job.
            by: The person or program that does it, for the audit log, at most 255 bytes.
            connection: A Session or Connection, whose transaction the change joins. By default it commits by itself.

        Returns:
            False if nothing had changed.

        Raises:
            NotFound: The application has no such schedule, or no worker has seen it yet.
        """
        return run(*self._change(schedules.accept, name, by), connection, who="schedules.accept")

    async def aaccept(self, name: str, *, by: str | None = None, connection: Async | None = None) -> bool:
        """`accept` for async code, with the same arguments, result and errors."""
        return await arun(*self._change(schedules.accept, name, by), connection, who="schedules.aaccept")

    def forget(self, name: str, *, connection: Sync | None = None, **options: Unpack[ActionOptions]) -> None:
        """Delete the stored state of a removed schedule. If it is declared again, it counts as a new schedule.

        Args:
            name: The name that the scheduled job had.
            connection: A Session or Connection, whose transaction the change joins. By default it commits by itself.
            **options: `by` and `database`, see `ActionOptions`.

        Raises:
            NotFound: No cursor has this name.
            InvalidState: The application still has the schedule.
        """
        run(*self._forget(name, **options), connection, who="schedules.forget")

    async def aforget(self, name: str, *, connection: Async | None = None, **options: Unpack[ActionOptions]) -> None:
        """`forget` for async code, with the same arguments, result and errors."""
        await arun(*self._forget(name, **options), connection, who="schedules.aforget")

    def run(self, name: str, *, by: str | None = None, connection: Sync | None = None) -> int:
        """Enqueue one extra run of a scheduled job now. The schedule is unaffected.

        With `overlap="skip"`, this run counts like a scheduled one.

        Args:
            name: The name of the scheduled job.
            by: The person or program that does it, for the audit log, at most 255 bytes.
            connection: A Session or Connection, whose transaction the change joins. By default it commits by itself.

        Returns:
            The id of the new job.

        Raises:
            NotFound: The application has no such schedule.
            InvalidState: The schedule has `overlap="skip"`, and its last run is pending or running.
        """
        return run(*self._change(self._run_now, name, by), connection, who="schedules.run")

    async def arun(self, name: str, *, by: str | None = None, connection: Async | None = None) -> int:
        """`run` for async code, with the same arguments, result and errors."""
        return await arun(*self._change(self._run_now, name, by), connection, who="schedules.arun")

    def pause(self, name: str, *, by: str | None = None, connection: Sync | None = None) -> bool:
        """Stop a schedule for all workers, until it is resumed. Jobs already enqueued still run.

        Args:
            name: The name of the scheduled job.
            by: The person or program that does it, for the audit log, at most 255 bytes.
            connection: A Session or Connection, whose transaction the change joins. By default it commits by itself.

        Returns:
            False if it was paused already.

        Raises:
            NotFound: The application has no such schedule.
        """
        return run(*self._change(schedules.pause, name, by), connection, who="schedules.pause")

    async def apause(self, name: str, *, by: str | None = None, connection: Async | None = None) -> bool:
        """`pause` for async code, with the same arguments, result and errors."""
        return await arun(*self._change(schedules.pause, name, by), connection, who="schedules.apause")

    def resume(self, name: str, *, by: str | None = None, connection: Sync | None = None) -> bool:
        """Resume a paused schedule. Runs that fell into the pause are skipped.

        Args:
            name: The name of the scheduled job.
            by: The person or program that does it, for the audit log, at most 255 bytes.
            connection: A Session or Connection, whose transaction the change joins. By default it commits by itself.

        Returns:
            False if it wasn't paused.

        Raises:
            NotFound: The application has no such schedule.
        """
        return run(*self._change(schedules.resume, name, by), connection, who="schedules.resume")

    async def aresume(self, name: str, *, by: str | None = None, connection: Async | None = None) -> bool:
        """`resume` for async code, with the same arguments, result and errors."""
        return await arun(*self._change(schedules.resume, name, by), connection, who="schedules.aresume")

    # --- helpers ------------------------------------------------------------------------------------------

    def _run_now(self, db: Database, job: Job[Any, Any], by: str | None) -> Operation[int]:
        events = Events(self._program._hooks)
        request = events.enqueuing(job.prepare())
        made = yield from schedules.run_now(db, job, request, by)
        events.enqueued(self._program._meter, job.name, db.name, [request], [made])
        db.wakeups.enqueued([request], [made])
        return made.id

    def _change(
        self, change: Callable[[Database, Job[Any, Any], str | None], Operation[T]], name: str, by: str | None
    ) -> tuple[Database, Operation[T]]:
        job = self._program.declared_jobs.get(job_name(name, what="schedule"))
        if job is None or job.schedule is None:
            scheduled = [job.name for job in self._program.declared_jobs.values() if job.schedule is not None]
            hint = did_you_mean(name, scheduled) or "; `rowlock schedules list` shows what there is"
            raise NotFound(f"the application has no schedule {shown(name)}{hint}")
        db = self._program.databases[job.database]
        return db, change(db, job, checked_by(by))

    def _forget(
        self, name: str, *, by: str | None = None, database: str | None = None
    ) -> tuple[Database, Operation[None]]:
        job = self._program.declared_jobs.get(job_name(name, what="schedule"))
        if job is not None and job.schedule is not None:
            raise InvalidState(
                f"schedule {shown(name)} isn't gone: {job!r} has it, and a worker would create its cursor again; "
                f"remove the schedule first, or accept a changed one with `rowlock schedules accept`"
            )
        db = pick(self._program.databases, database)
        return db, schedules.forget(db, name, checked_by(by))

    def _infos(self, db: Database, snapshot: CursorSnapshot) -> list[ScheduleInfo]:
        jobs = {job.name: job for job in jobs_of(self._program, db) if job.schedule is not None}
        named = {name for job in jobs.values() for name in job.names}
        gone = [_gone(db, cursor) for name, cursor in snapshot.cursors.items() if name not in named]
        return sorted([*(_info(db, job, snapshot) for job in jobs.values()), *gone], key=lambda info: info.name)


def _info(db: Database, job: Job[Any, Any], snapshot: CursorSnapshot) -> ScheduleInfo:
    there, schedule = snapshot.of(job), job.schedule
    assert schedule is not None
    cron = schedule.cron
    if not there:
        following = next(cron.between(snapshot.now, None), None)
        return ScheduleInfo(
            job.name, db.name, ScheduleState.NEW, cron.text, None, following, timedelta(0), None, cron.timezone
        )
    last = schedules.last_of(there)
    if schedules.is_changed(job, there):
        state, following = ScheduleState.CHANGED, None
    elif schedules.is_paused(there):
        state, following = ScheduleState.PAUSED, None
    else:
        state, following = ScheduleState.OK, due_at(schedule, last.last_minute)
    lag = timedelta(0) if following is None else max(snapshot.now - following, timedelta(0))
    return ScheduleInfo(
        job.name, db.name, state, cron.text, last.last_run_at, following, lag, last.last_minute, cron.timezone
    )


def _gone(db: Database, cursor: Cursor) -> ScheduleInfo:
    return ScheduleInfo(
        cursor.name, db.name, ScheduleState.GONE, None, cursor.last_run_at, None, timedelta(0), cursor.last_minute
    )
