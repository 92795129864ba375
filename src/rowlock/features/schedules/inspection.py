"""Describe stored and declared schedules, and find those that need attention."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum

from msgspec import DecodeError
from sqlalchemy.engine import Connection

from rowlock.features.schedules import sql
from rowlock.features.schedules.changes import not_found
from rowlock.features.schedules.declarations import ScheduleDefinition
from rowlock.features.schedules.resolver import (
    ADVICE,
    NAME_TAKEN,
    NAME_TAKEN_ADVICE,
    NOT_IMPORTED,
    Resolver,
    describe_problem,
    is_changed,
    is_name_taken,
    rows_of,
)
from rowlock.features.schedules.schedule import Schedule, decode_schedule
from rowlock.features.schedules.sql import ScheduleRow, SuspendReason
from rowlock.model.admin.problems import MAX_WAIT, Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.durations import humanize
from rowlock.model.helpers.validation import did_you_mean, pluralize
from rowlock.model.jobs.stored_call import StoredCall
from rowlock.store import payload_schemas
from rowlock.store.admin.records import get_many, phase_of
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import database_now
from rowlock.worker.setup.app_view import AppView

LATE = timedelta(minutes=1)
OVERDUE = timedelta(seconds=5)
MIN_SKIPPED = 2
"""The number of runs that a schedule must skip in a row to be reported."""


class ScheduleState(StrEnum):
    """The state of a schedule, as this application sees it."""

    OK = "ok"
    """The schedule enqueues its job at its times."""
    NEW = "new"
    """No worker has seen the declared schedule yet. It starts when the first worker sees it."""
    CHANGED = "changed"
    """The declared times differ from the stored ones. The change waits for `accept`, or for old workers to stop."""
    PAUSED = "paused"
    """The schedule enqueues no jobs until it is resumed."""
    ENDED = "ended"
    """The schedule has no run left before its `end_at`."""
    GONE = "gone"
    """The schedule was declared in code, but this process hasn't imported its module, or it was removed."""
    BROKEN = "broken"
    """The schedule's job isn't imported, is gone, or no longer takes the stored arguments."""


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """One schedule, as it is now. Times are aware and in UTC."""

    name: str
    """The schedule's name. For `schedule=` on a job, it is the job's name."""
    database: str
    state: ScheduleState
    """Whether the schedule works, or why it doesn't."""
    job: str
    """The name of the job that it enqueues."""
    declared: bool
    """False for a schedule from `app.schedules.put`."""
    expression: str
    """The cron expressions with their time zones, the intervals, the start and the end. Empty if they are invalid."""
    description: str
    """The times in English."""
    start_at: datetime | None
    """The schedule's `start_at`, or None."""
    end_at: datetime | None
    """The schedule's `end_at`, or None."""
    next: datetime | None
    """The time of the next run, or None unless the state is ok or new."""
    lag: timedelta
    """How overdue the next run is. Close to zero while a worker is running."""
    last: datetime | None
    """The scheduled time of the most recent run, or None."""
    last_state: State | None
    """The state of the most recent run's job, or None if that doesn't exist."""
    recent_ids: tuple[int, ...]
    """The job ids of the last ten runs, newest first. Retention may have deleted the jobs."""
    overlap: str
    """Either allow or skip. With skip, a run is left out while the last one is pending or running."""
    skipped: int
    """The number of runs that were skipped in a row, because the last run's job hadn't ended or had their key."""
    paused_at: datetime | None
    """When the schedule was paused, or None if it isn't."""
    paused_by: str | None
    """The `by` of that pause, or None."""
    problem: str | None
    """Why the schedule is changed, gone or broken, and what to do."""
    arguments: str | None = field(repr=False)
    """The arguments as a JSON object, or None if they are unknown."""


def list_(
    conn: Connection, db: Database, app: AppView, search: str | None, after: str | None, limit: int | None
) -> list[ScheduleInfo]:
    """Return a page of the stored and the declared schedules, by name."""
    resolver = Resolver(app, db)
    part = (search or "").lower()
    rows = {row.name: row for row in sql.page(conn, search, after, limit and limit + len(resolver.by_name))}
    declared = [
        each.name
        for each in resolver.declared
        if each.name > (after or "") and (part in each.name.lower() or part in each.job.name.lower())
    ]
    return _describe(conn, db, resolver, sorted([*declared, *rows.keys() - resolver.by_name.keys()])[:limit], rows)


def get(conn: Connection, db: Database, app: AppView, name: str) -> ScheduleInfo:
    """Return one schedule. Raises `NotFound`."""
    resolver = Resolver(app, db)
    rows = sql.read(conn, db, [name])
    if name not in rows and name not in resolver.by_name:
        raise not_found(db, name, did_you_mean(name, resolver.by_name))
    return _describe(conn, db, resolver, [name], rows)[0]


def _describe(
    conn: Connection, db: Database, resolver: Resolver, names: Sequence[str], loaded: Mapping[str, ScheduleRow]
) -> list[ScheduleInfo]:
    """Describe the schedules with these names. `loaded` has the rows that were already read."""
    # A declared schedule can also have rows under its aliases.
    declared = {alias for name in names if name in resolver.by_name for alias in resolver.by_name[name].names}
    stored = {**loaded, **sql.read(conn, db, declared - loaded.keys())}
    payload_schemas.load(conn, db, {row.fingerprint for row in stored.values()})
    now = database_now(conn, db)
    job_states = sql.job_states(conn, db, (row.last_id for row in stored.values()))

    def info(name: str) -> ScheduleInfo:
        own = resolver.by_name.get(name)  # None unless this application declares it
        rows = rows_of(own, stored) if own else [stored[name]]
        row = sql.furthest(rows) if rows else None  # None until a worker has seen the declaration
        state, cause = _state(resolver, own, rows)
        schedule = own.schedule if own else decode_schedule(rows[0].timing)  # None if the stored times are invalid
        next_at = None
        if schedule and state in (ScheduleState.OK, ScheduleState.NEW):
            next_at = _next_run(schedule, row, now)
            if next_at is None:
                state = ScheduleState.ENDED
        bare = ScheduleInfo(
            name=own.name if own else name,
            database=db.name,
            state=state,
            job=own.job.name if own else rows[0].job,
            declared=own is not None or rows[0].declared,
            expression="",
            description="",
            start_at=None,
            end_at=None,
            next=next_at,
            lag=now - min(next_at or now, now),
            last=None,
            last_state=None,
            recent_ids=(),
            overlap="allow",
            skipped=0,
            paused_at=None,
            paused_by=None,
            problem=f"{cause}; {ADVICE}" if state is ScheduleState.BROKEN else cause,
            arguments=_arguments(own, rows),
        )
        described = _with_times(bare, schedule)
        described = _with_runs(described, row, job_states)
        return _with_pause(described, rows)

    return [info(name) for name in names]


def _next_run(schedule: Schedule, row: ScheduleRow | None, now: datetime) -> datetime | None:
    """Return the time of the next run, or None if there is none. Missed runs that are still owed come first."""
    if row is None:
        return schedule.next(now)
    if row.backlog:
        return row.next_at
    return schedule.next(row.cursor_at)


def _arguments(own: ScheduleDefinition | None, rows: Sequence[ScheduleRow]) -> str | None:
    """Return the declared or else the stored arguments, or None if they can't be read."""
    try:
        request = own.call()._request if own else StoredCall.decode(rows[0].request)
    except DecodeError, RecursionError:
        return None
    return request.payload


def _with_times(info: ScheduleInfo, schedule: Schedule | None) -> ScheduleInfo:
    if schedule is None:
        return info
    return replace(
        info,
        expression=str(schedule),
        description=schedule.describe(),
        start_at=schedule.start_at,
        end_at=schedule.end_at,
        overlap=schedule.overlap,
    )


def _with_runs(info: ScheduleInfo, row: ScheduleRow | None, job_states: Mapping[int | None, State]) -> ScheduleInfo:
    if row is None:
        return info
    return replace(
        info,
        last=row.last_run_at,
        last_state=job_states.get(row.last_id),
        recent_ids=tuple(row.job_ids),
        skipped=max(row.skipped, 0),
    )


def _with_pause(info: ScheduleInfo, rows: Sequence[ScheduleRow]) -> ScheduleInfo:
    for row in rows:
        if row.paused_at:  # a pause under any of the schedule's names counts
            return replace(info, paused_at=row.paused_at, paused_by=row.paused_by)
    return info


def _state(
    resolver: Resolver, own: ScheduleDefinition | None, rows: Sequence[ScheduleRow]
) -> tuple[ScheduleState, str | None]:
    """Return a schedule's state, and the cause if it is changed, gone or broken. The caller detects `ENDED`.

    `own` is this application's declaration, if it has one. `rows` includes the rows under the schedule's aliases.
    """
    if not rows:
        return ScheduleState.NEW, None
    if own and is_changed(own, rows):
        if is_name_taken(rows):
            return ScheduleState.CHANGED, f"{NAME_TAKEN}; {NAME_TAKEN_ADVICE}"
        if resolver.follow:
            return ScheduleState.CHANGED, "these new times take over once no live worker declares the old ones"
        return ScheduleState.CHANGED, "no worker can start until you accept these new times"
    row = rows[0]
    if not all(map(sql.ROW_FORMAT.is_readable, rows)):
        return ScheduleState.BROKEN, "its row in rowlock_schedule can't be read"
    resolved = resolver.resolve(row)
    if resolved is SuspendReason.UNDECLARED:
        return ScheduleState.GONE, NOT_IMPORTED
    if isinstance(resolved, SuspendReason):
        return ScheduleState.BROKEN, describe_problem(resolved, row.job)
    if own is None and row.problem:  # a worker has suspended it
        return ScheduleState.BROKEN, describe_problem(row.problem, row.job)
    if any(each.paused_at for each in rows):
        return ScheduleState.PAUSED, None
    return ScheduleState.OK, None


def changed(conn: Connection, db: Database, app: AppView) -> dict[ScheduleDefinition, list[ScheduleRow]]:
    """Return the declared schedules whose stored times differ, with their rows."""
    resolver = Resolver(app, db)
    stored = sql.read(conn, db, resolver.by_name)
    return {each: rows for each in resolver.declared if is_changed(each, rows := rows_of(each, stored))}


def duplicates(conn: Connection, db: Database, resolver: Resolver) -> list[tuple[ScheduleDefinition, str]]:
    """Return the declared schedules that seem to exist under a second name, each with that name."""
    pairs: list[tuple[ScheduleDefinition, str]] = []
    rows = sql.declared_for(conn, db, {name for each in resolver.declared for name in each.job._definition.names})
    by_times: dict[str, list[ScheduleDefinition]] = defaultdict(list)
    for each in resolver.declared:
        same = by_times[each.schedule.fingerprint]
        pairs += [(each, other.name) for other in same if other.job is each.job and _is_same_call(each, other)]
        same.append(each)
    for row in rows:
        if row.name not in resolver.by_name:  # its arguments aren't stored, so they may differ
            same = [each for each in by_times[row.timing_hash] if row.job in each.job._definition.names]
            # After the rollback of a rename with `aliases`, both names have the same runs.
            runs = {id for own in rows if own.name in resolver.by_name for id in own.job_ids}
            if same and runs.isdisjoint(row.job_ids):
                pairs.append((same[0], row.name))
    return pairs


def _is_same_call(one: ScheduleDefinition, other: ScheduleDefinition) -> bool:
    first = one.call()._request
    second = other.call()._request
    return (first.payload, first.queue, first.headers) == (second.payload, second.queue, second.headers)


def problems(conn: Connection, db: Database, app: AppView, max_wait: timedelta = MAX_WAIT) -> list[Problem]:
    """Return the schedules that are changed, broken, late, ahead, skipping or paused. Each cause is one problem."""
    resolver = Resolver(app, db)
    now = database_now(conn, db)
    aliases = {name for each in resolver.declared for name in each.names[1:]}
    return [
        *_unaccepted(conn, db, app, follow=resolver.follow),
        *_broken(conn, db, resolver, now),
        *_late(conn, db, resolver, now),
        *_ahead(conn, db, resolver, now),
        *_paused(conn, db, aliases),
        *_skipping(conn, db, aliases, now, max_wait),
    ]


def _unaccepted(conn: Connection, db: Database, app: AppView, *, follow: bool) -> Iterator[Problem]:
    """Report the changed schedules that wait for a person. With `follow`, new times take over by themselves."""
    for definition, rows in changed(conn, db, app).items():
        if is_name_taken(rows) or not follow:
            yield _change_problem(definition.name, rows)


def _broken(conn: Connection, db: Database, resolver: Resolver, now: datetime) -> Iterator[Problem]:
    """Report the schedules that a worker has suspended, or whose stored call this application can't enqueue."""
    # Declared schedules have no stored call, and so no fingerprint.
    stored = sql.versions(conn, only_suspended=False)
    groups = [(problem, version) for problem, version in stored if version.fingerprint]
    payload_schemas.load(conn, db, {version.fingerprint for _, version in groups})
    announced = sql.announced(conn, now) if groups else ()
    for suspended_for, version in groups:
        fault = suspended_for or resolver.check_version(*version)
        if not fault:
            continue
        row = sql.example(conn, suspended_for, version)
        if row is None:  # the schedules have changed since they were grouped
            continue
        # If another program's live workers know the job, report the schedule only once it is overdue.
        is_served_elsewhere = not suspended_for and version in announced
        if is_served_elsewhere and now - (row.next_at or now) <= OVERDUE:
            continue
        count = sql.count(conn, suspended_for, version)
        summary = f"can't run, because {describe_problem(fault, row.job)}"
        yield _problem(db, ProblemKind.BROKEN_SCHEDULE, row, count, summary, f"{ADVICE.capitalize()}.")


def _late(conn: Connection, db: Database, resolver: Resolver, now: datetime) -> Iterator[Problem]:
    """Report the schedules whose next run is overdue by more than `LATE`."""
    if late := sql.overdue(conn, now - LATE, resolver.by_name):
        count, row = late
        summary = f"{'is' if count == 1 else 'are up to'} {humanize(now - (row.next_at or now))} late"
        advice = f"Start a worker that has job {row.job!r}. If one is running, check its log."
        yield _problem(db, ProblemKind.LATE_SCHEDULE, row, count, summary, advice)


def _ahead(conn: Connection, db: Database, resolver: Resolver, now: datetime) -> Iterator[Problem]:
    """Report the schedules that enqueue nothing until the clock has reached their cursor."""
    if ahead := sql.ahead(conn, now, [each.name for each in resolver.declared]):
        count, row = ahead
        summary = f"{'is' if count == 1 else 'are up to'} {humanize(row.cursor_at - now)} ahead of the clock"
        run_once = db.command_hint("schedules", "run", row.name)
        advice = (
            "Check the database's clock. The schedule continues by itself when the clock has caught up, so that no run "
            f"happens twice. Until then, {run_once} enqueues one extra run. If the early runs may be repeated, "
            "replace the schedule with one that has a new name and no alias."
        )
        yield _problem(db, ProblemKind.SCHEDULE_AHEAD, row, count, summary, advice)


def _paused(conn: Connection, db: Database, aliases: set[str]) -> Iterator[Problem]:
    """Report the paused schedules. Somebody has paused them on purpose, so they need no attention."""
    if paused := sql.paused(conn, aliases):
        count, row = paused
        summary = f"{'is' if count == 1 else 'are'} paused"
        advice = "A paused schedule skips its runs. Resume it if the pause is no longer needed."
        problem = _problem(db, ProblemKind.PAUSED_SCHEDULE, row, count, summary, advice)
        yield replace(problem, needs_attention=False)


def _skipping(
    conn: Connection, db: Database, aliases: set[str], now: datetime, max_wait: timedelta
) -> Iterator[Problem]:
    """Report the schedules that skip runs because of an active job, and name the oldest. A pending one comes first."""
    rows = [row for row in sql.skipping(conn, MIN_SKIPPED) if row.name not in aliases]
    jobs = get_many(conn, db, [row.last_id for row in rows if row.last_id is not None])
    if not (active := {job.id: job for job in jobs if job.state in sql.ACTIVE}):
        return
    job = min(active.values(), key=lambda job: (job.state is State.RUNNING, job.created_at))
    rows = [row for row in rows if row.last_id in active]
    row = next(row for row in rows if row.last_id == job.id)
    summary = (
        f"{'skips' if len(rows) == 1 else 'skip'} runs: {row.skipped:,} in a row, because job {job.id} from "
        f"{humanize(now - job.created_at)} ago is {phase_of(job, now)}"
    )
    advice = f"Runs will resume when job {job.id} ends. Find out why it hasn't ended, or cancel it."
    problem = _problem(db, ProblemKind.SKIPPING_SCHEDULE, row, len(rows), summary, advice)
    # A long run is what `overlap="skip"` is for. One that exceeds its timeout is reported as an overrun.
    is_stuck = job.state is State.PENDING and now - job.created_at > max_wait
    yield replace(problem, needs_attention=is_stuck, job_id=job.id)


def _change_problem(name: str, rows: Sequence[ScheduleRow]) -> Problem:
    if is_name_taken(rows):
        summary = f"can't run, because {NAME_TAKEN}"
        advice = f"{NAME_TAKEN_ADVICE.capitalize()}."
    else:
        summary = "has changed, so no worker can start"
        advice = "Accept the new times, or restore the old ones."
    command = ("schedules", "accept", name)
    return Problem(ProblemKind.CHANGED_SCHEDULE, f"Schedule {name!r} {summary}", advice, command, count=1)


def _problem(db: Database, kind: ProblemKind, example: ScheduleRow, count: int, summary: str, advice: str) -> Problem:
    subject = f"Schedule {example.name!r}" + (f" and {pluralize(count - 1, 'other')}" if count > 1 else "")
    command = ("schedules", "show", example.name, *db.database_option)
    return Problem(kind, f"{subject} {summary}", advice, command, count=count, job=example.job)
