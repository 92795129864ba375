"""Enqueue the due runs of many schedules.

One transaction locks the rows, inserts the jobs and moves the cursors. So each scheduled time creates at most one job,
however many workers run, and none after the row's deletion has committed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import ArgumentError, DatabaseBusy, RowlockError
from rowlock.features.schedules import changes, heartbeats, sql
from rowlock.features.schedules.catch_up import Plan, plan_runs, with_backlog, without_expired
from rowlock.features.schedules.resolver import Resolver, is_changed
from rowlock.features.schedules.schedule import Schedule
from rowlock.features.schedules.sql import Advance, Position, ScheduleRow, SuspendReason
from rowlock.model.helpers.validation import pluralize
from rowlock.model.jobs.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.jobs.job import Call, Job, insert_policy
from rowlock.model.jobs.scheduled_time import with_scheduled_time
from rowlock.model.messages.log import log
from rowlock.store import payload_schemas
from rowlock.store.connections.database import Database
from rowlock.store.jobs.enqueue import insert_jobs
from rowlock.store.sql_context import database_now
from rowlock.worker.runtime import fault_points

LARGE_CATCH_UP = 10
"""The number of missed runs of one schedule from which a warning is logged."""
BATCH_SIZE = 1_000
MAX_JOBS = 2_000
"""A transaction takes no further schedule once it has this many jobs."""
GRACE = timedelta(seconds=30)
"""The grace period before a worker suspends a due schedule that it can't run. Another worker may run it meanwhile."""

_EnqueuedByJob = dict[Job[Any, Any], tuple[list[EnqueueRequest], list[Enqueued]]]


class InsertError(RowlockError):
    """The database refused a job of one of these schedules, and the transaction was rolled back."""

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__()
        self.names = names


@dataclass(slots=True)
class Dispatched:
    """The result of one transaction."""

    jobs: _EnqueuedByJob = field(default_factory=_EnqueuedByJob)
    missed: dict[str, int] = field(default_factory=dict[str, int])
    """The number of runs that `catch_up` or `expires` skipped, by schedule."""
    overlapped: dict[str, int] = field(default_factory=dict[str, int])
    """The number of runs that `overlap` skipped, by schedule."""
    unresolved: list[tuple[ScheduleRow, SuspendReason]] = field(default_factory=list[tuple[ScheduleRow, SuspendReason]])
    suspended: list[tuple[ScheduleRow, SuspendReason]] = field(default_factory=list[tuple[ScheduleRow, SuspendReason]])
    undeclared: list[str] = field(default_factory=list[str])
    """The schedules whose runs were skipped, because no worker declares them."""
    advanced: bool = False
    position: Position | None = None
    """Where the next transaction continues, or None after the last due row."""


class _Due(NamedTuple):
    row: ScheduleRow
    ids: list[str]
    """The row's id, and those of its aliases."""
    call: Call
    plan: Plan
    skips_overlap: bool


class Dispatcher:
    """The scheduler's transaction. It enqueues only `jobs`, and `with_hooks` runs the `before_enqueue` hooks."""

    def __init__(
        self, resolver: Resolver, jobs: Collection[Job[Any, Any]], with_hooks: Callable[[Call], EnqueueRequest]
    ) -> None:
        self._resolver = resolver
        self._jobs = set(jobs)
        self._with_hooks = with_hooks
        self._job_names = {name for job in jobs for name in job._definition.names}
        self._catching_up: set[str] = set()
        self.started_at: datetime | None = None
        """When the worker started, by the database's clock. After an outage, when all workers should be back."""

    def dispatch(
        self,
        conn: Connection,
        db: Database,
        after: Position | None = None,
        *,
        only: str | None = None,
        exclude: Collection[str] = (),
    ) -> Dispatched:
        """Process the due schedules after a position, or `only` the one with this name. Raises `InsertError`."""
        with db.transaction(conn):
            now = database_now(conn, db)
            rows = sql.lock(conn, [only], skip_locked=True) if only else sql.lock_due(conn, db, now, after, BATCH_SIZE)
            if rows:  # read the clock again, because more runs are due if locking was slow
                now = database_now(conn, db)
            readable = [row for row, _ in sql.ROW_FORMAT.read(db, rows) if row.name not in exclude]
            payload_schemas.load(conn, db, {row.fingerprint for row in readable})
            due, unresolved, last = self._plan(conn, db, readable, now)
            last = last or (rows[-1] if len(rows) == BATCH_SIZE else None)
            undeclared = self._skip_undeclared(conn, [row for row, _ in unresolved], now)
            unresolved = [(row, why) for row, why in unresolved if row.name not in undeclared]
            result = Dispatched(
                missed={each.row.name: each.plan.missed for each in due if each.plan.missed},
                unresolved=unresolved,
                suspended=self._suspend(conn, unresolved, now),
                undeclared=undeclared,
                advanced=bool(due or undeclared),
                position=Position(last.next_at, last.id) if last and last.next_at else None,
            )
            if due:
                due = _without_overlap(conn, db, due, result.overlapped)
                self._warn_of_catch_up(due, now)
                self._enqueue(conn, db, due, result)
                fault_points.hit("cursor-advanced")
        return result

    def _plan(
        self, conn: Connection, db: Database, rows: Sequence[ScheduleRow], now: datetime
    ) -> tuple[list[_Due], list[tuple[ScheduleRow, SuspendReason]], ScheduleRow | None]:
        """Return the due runs, the rows that can't run here, and the last row if `MAX_JOBS` was reached."""
        due: dict[str, _Due] = {}
        unresolved: list[tuple[ScheduleRow, SuspendReason]] = []
        plans: dict[tuple[str, datetime | None], Plan] = {}
        jobs = 0
        for locked in rows:
            resolved = self._resolver.resolve(locked)
            if isinstance(resolved, SuspendReason):
                unresolved.append((locked, resolved))
                continue
            schedule, call = resolved
            if call.job not in self._jobs:
                continue
            if call.job._definition.strict:
                schedule = schedule.without_catch_up_max()
            if schedule.catch_up == "none" and not self._resolver.skips_late_runs:
                schedule = replace(schedule, catch_up="latest")
            row = locked
            ids = [locked.id]
            paused = locked.paused_at is not None
            if locked.declared:
                if not (group := self._with_aliases(conn, db, locked)):
                    continue
                row = sql.furthest(group)
                ids = [each.id for each in group]
                paused = any(each.paused_at for each in group)
            planned = Plan([], row.cursor_at, None, 0) if paused else _cached_plan(schedule, row, now, plans)
            skips_overlap = schedule.overlap == "skip"
            if skips_overlap or call._request.key is not None:
                planned = without_expired(planned, call._request, now)
            due[row.id] = _Due(row, ids, call, planned, skips_overlap)
            if (jobs := jobs + len(planned.times)) >= MAX_JOBS:
                return list(due.values()), unresolved, locked
        return list(due.values()), unresolved, None

    def _with_aliases(self, conn: Connection, db: Database, row: ScheduleRow) -> list[ScheduleRow]:
        """Lock a declared schedule's row and alias rows. Return [] if any is locked, unreadable or has other times."""
        definition = self._resolver.by_name[row.name]
        if len(definition.names) == 1:
            return [row]
        rows = sql.lock(conn, definition.names, skip_locked=True)
        complete = len(sql.ROW_FORMAT.read(db, rows)) == len(sql.read(conn, db, definition.names))
        return rows if complete and not is_changed(definition, rows) else []

    def _warn_of_catch_up(self, due: Sequence[_Due], now: datetime) -> None:
        """Warn once before many missed runs are made up, even if that takes several transactions."""
        large = [
            each for each in due if len(each.plan.times) >= LARGE_CATCH_UP and each.row.id not in self._catching_up
        ]
        self._catching_up -= {each.row.id for each in due}
        self._catching_up |= {each.row.id for each in due if each.plan.next_at and each.plan.next_at <= now}
        if large:
            row = large[0].row
            runs = large[0].plan.times
            log.warning(
                "Schedule %r is about to catch up on %s%d missed runs, starting at %s%s. If you don't want them, "
                "cancel the pending jobs of %r, and set catch_up or catch_up_max.",
                row.name,
                "at least " if row.id in self._catching_up else "",
                len(runs),
                runs[0].isoformat(timespec="seconds"),
                f", and likewise {pluralize(len(large) - 1, 'other schedule')}" if len(large) > 1 else "",
                row.job,
            )

    def _enqueue(self, conn: Connection, db: Database, due: Sequence[_Due], result: Dispatched) -> None:
        by_job: dict[Job[Any, Any], list[_Due]] = defaultdict(list)
        for each in due:
            by_job[each.call.job].append(each)
        advances: list[Advance] = []
        # Insert in job name order, as every enqueue does, to avoid deadlocks on keys.
        for job in sorted(by_job, key=lambda job: job.name):
            group = by_job[job]
            requests = [
                with_scheduled_time(self._with_hooks(each.call), at) for each in group for at in each.plan.times
            ]
            enqueued = _insert(conn, db, group, requests)
            result.jobs[job] = (requests, enqueued)
            answers = iter(enqueued)
            for row, ids, _, (times, cursor, next_at, _), _ in group:
                runs = list(islice(answers, len(times)))
                recent = row.recent_with([each.id for each in runs])
                # A run whose key another job has is skipped, too.
                skips = len(runs) + result.overlapped.get(row.name, 0)
                skipped = 0 if any(each.created for each in runs) else row.skipped_with(skips)
                advances += [Advance(id, cursor, next_at, times[-1] if times else None, recent, skipped) for id in ids]
        sql.advance(conn, db, advances)

    def _skip_undeclared(self, conn: Connection, rows: Sequence[ScheduleRow], now: datetime) -> list[str]:
        """Skip the runs of schedules whose job this worker runs, and that no live worker declares. Return the names."""
        rows = [
            row
            for row in rows
            if row.declared and row.job in self._job_names and row.name not in self._resolver.by_name
        ]
        if not rows or not self._resolver.skips_undeclared:
            return []
        live = heartbeats.live_versions(conn, now)
        gone = [row for row in rows if heartbeats.version(row.name, row.timing_hash) not in live]
        since = min(self.started_at or now, now)
        return [row.name for row in gone if changes.skip(conn, row, since, now)]

    def _suspend(
        self, conn: Connection, unresolved: Sequence[tuple[ScheduleRow, SuspendReason]], now: datetime
    ) -> list[tuple[ScheduleRow, SuspendReason]]:
        """Suspend and return overdue schedules that no worker can run. Clearing `next_at` hides them from polls."""
        started_at = self.started_at or now
        overdue = [(row, why) for row, why in unresolved if now - max(row.next_at or now, started_at) > GRACE]
        if not overdue:
            return []
        declared = heartbeats.live_versions(conn, now)
        announced = sql.announced(conn, now)
        suspended = [
            (row, why)
            for row, why in overdue
            if why is SuspendReason.INVALID
            or not (
                heartbeats.version(row.name, row.timing_hash) in declared or (row.job, row.fingerprint) in announced
            )
        ]
        for problem in SuspendReason:
            ids = [row.id for row, why in suspended if why is problem]
            sql.update(conn, ids, {"problem": problem.value, "next_at": None})
        return suspended


def _cached_plan(
    schedule: Schedule, row: ScheduleRow, now: datetime, plans: dict[tuple[str, datetime | None], Plan]
) -> Plan:
    if row.backlog:
        return with_backlog(schedule, row.backlog_times, plan_runs(schedule, row.cursor_at, now))
    if row.declared or row.next_at is None or not row.cursor_at < row.next_at <= now:
        return plan_runs(schedule, row.cursor_at, now)
    # No run lies between the cursor and `next_at`, so rows with different cursors can share a plan.
    key = (row.timing, row.next_at)
    if key not in plans:
        plans[key] = plan_runs(schedule, row.cursor_at, now)
    shared = plans[key]
    # The shared plan can start too early if time zone rules have changed since `next_at` was computed.
    return shared if not shared.times or shared.times[0] > row.cursor_at else plan_runs(schedule, row.cursor_at, now)


def _without_overlap(conn: Connection, db: Database, due: Sequence[_Due], skipped: dict[str, int]) -> list[_Due]:
    """Apply `overlap="skip"`, and count the runs that it removes in `skipped`."""
    states = sql.job_states(conn, db, (each.row.last_id for each in due if each.skips_overlap))

    def limited(each: _Due) -> _Due:
        times: Sequence[datetime] = [] if states.get(each.row.last_id) in sql.ACTIVE else each.plan.times[:1]
        if count := len(each.plan.times) - len(times):
            skipped[each.row.name] = count
        return each._replace(plan=each.plan._replace(times=times))

    return [limited(each) if each.skips_overlap else each for each in due]


def _insert(
    conn: Connection, db: Database, group: Sequence[_Due], requests: Sequence[EnqueueRequest]
) -> list[Enqueued]:
    errors = db.dialect.errors
    try:
        return insert_jobs(conn, db, insert_policy(group[0].call.job), requests, exact=True)
    except (DBAPIError, DatabaseBusy, ArgumentError) as error:
        if isinstance(error, DBAPIError):
            key_is_busy = any(each.key for each in requests) and errors.is_lock_timeout(error)
            if not key_is_busy and not errors.is_statement_fault(error):
                raise
        raise InsertError([each.row.name for each in group]) from error
