"""Schedule cursors, which store each schedule's position, and the jobs enqueued as they advance.

One transaction locks a cursor, inserts the records of its due minutes, and moves it on. So each minute makes at most
one record, however many workers run. If a job was renamed, each of its names has a cursor. They are locked and moved
together, because programs with the old and the new name may run at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace
from sqlalchemy import ColumnElement, LargeBinary, column, literal_column, select
from sqlalchemy.engine import Connection

from rowlock.errors import InvalidState, NotFound
from rowlock.features.schedules.catch_up import plan
from rowlock.features.schedules.schedule import Schedule, floor_minute
from rowlock.model.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.job import Call, Job
from rowlock.model.settlement import State
from rowlock.store import schema
from rowlock.store.admin import audit
from rowlock.store.db import database_now
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs.insert import Insertion
from rowlock.store.operation import Operation, Step

if TYPE_CHECKING:
    from rowlock.store.database import Database

AnyJob = Job[Any, Any]
ACTIVE = (State.PENDING.value, State.RUNNING.value)


class Cursor(NamedTuple):
    """A schedule's stored position: one row of `rowlock_schedule`. Times are aware and in UTC."""

    name: str
    fingerprint: str
    last_minute: datetime
    """All runs up to this time have been enqueued or skipped."""
    updated_at: datetime
    last_run_at: datetime | None
    """The scheduled time of the last run."""
    last_id: int | None
    """The job id of the last run. The job may have been deleted since."""
    paused_at: datetime | None


class CursorSnapshot(NamedTuple):
    """All cursors, and the instant at which they were read."""

    now: datetime
    cursors: Mapping[str, Cursor]

    def of(self, job: AnyJob) -> list[Cursor]:
        """Return the cursors stored under the job's name and its aliases, in that order."""
        return [self.cursors[name] for name in job.names if name in self.cursors]


class Made(NamedTuple):
    """The result of one pass of one schedule."""

    requests: list[EnqueueRequest]
    enqueued: list[Enqueued]
    """The jobs that this pass enqueued."""
    left_out: int
    """The number of missed minutes that `catch_up` skips."""
    skipped: int
    """The number of minutes that `overlap="skip"` skips, because the previous record hasn't ended."""
    since: datetime
    """The cursor's position before this pass."""

    @property
    def ids(self) -> list[int]:
        """The ids of the jobs that this pass enqueued."""
        return [each.id for each in self.enqueued]


_COLUMNS = tuple(schema.schedule.c[name] for name in Cursor._fields)


def _cursor_of(row: Any) -> Cursor:
    return Cursor(**{name: getattr(row, name) for name in Cursor._fields})


def read(conn: Connection, db: Database) -> CursorSnapshot:
    """Return all cursors. It takes one statement, however many schedules there are."""
    bound = bool(db.now_params())
    now: list[ColumnElement[Any]] = [] if bound else [literal_column(db.dialect.scan_now(db)).label("rowlock_now")]
    rows: list[Any] = fetch(conn, select(*_COLUMNS, *now))
    cursors = {row.name: _cursor_of(row) for row in rows}
    at = db.clock.host_now() if bound else db.dialect.from_db(rows[0].rowlock_now) if rows else database_now(conn, db)
    assert at is not None
    return CursorSnapshot(at, cursors)


def last_of(cursors: Iterable[Cursor]) -> Cursor:
    """Return the cursor that has got furthest. A job with aliases can have several."""
    return max(cursors, key=lambda cursor: cursor.last_minute)


def is_changed(job: AnyJob, cursors: Iterable[Cursor]) -> bool:
    """Return whether a stored cron expression differs from the job's declared expression."""
    return any(cursor.fingerprint != _schedule(job).cron.fingerprint for cursor in cursors)


def is_paused(cursors: Iterable[Cursor]) -> bool:
    """Return whether an operator has paused the schedule."""
    return any(cursor.paused_at is not None for cursor in cursors)


# --- new schedules ---------------------------------------------------------------------------------------------


def begin(
    conn: Connection, db: Database, jobs: Sequence[AnyJob], snapshot: CursorSnapshot, *, at: datetime | None = None
) -> None:
    """Create the missing cursors, at the current minute, or at the minute of an alias's cursor.

    Two programs may do this at once. A schedule that has changed is left alone. The test kit passes another minute
    as `at`.
    """
    new = [job for job in jobs if not snapshot.of(job)]
    renamed = [job for job in jobs if snapshot.of(job) and job.name not in snapshot.cursors]
    if new:
        with db.transaction(conn):
            now = database_now(conn, db)
            minute = floor_minute(at or now)
            _insert(conn, db, [_first(db, job, now, minute, None) for job in new])
    for job in renamed:
        with db.transaction(conn):
            there = _lock(conn, db, job, snapshot)
            if there and not is_changed(job, there):
                of_alias = last_of(there)
                _insert(conn, db, [_first(db, job, database_now(conn, db), of_alias.last_minute, of_alias)])


def _first(db: Database, job: AnyJob, now: datetime, last_minute: datetime, of: Cursor | None) -> dict[str, Any]:
    last_run_at, paused_at = (None, None) if of is None else (of.last_run_at, of.paused_at)
    return {
        "name": job.name,
        "fingerprint": _schedule(job).cron.fingerprint,
        "last_minute": db.dialect.to_db(last_minute),
        "updated_at": db.dialect.to_db(now),
        "last_run_at": last_run_at and db.dialect.to_db(last_run_at),
        "last_id": None if of is None else of.last_id,
        "paused_at": paused_at and db.dialect.to_db(paused_at),
    }


def _insert(conn: Connection, db: Database, rows: list[dict[str, Any]]) -> None:
    names = ", ".join(Cursor._fields)
    marks = ", ".join(f":{name}" for name in Cursor._fields)
    for row in rows:
        db.dialect.insert_new(conn, f"INSERT INTO rowlock_schedule ({names}) VALUES ({marks})", row)


# --- enqueueing ------------------------------------------------------------------------------------------------


def materialise(
    conn: Connection,
    db: Database,
    job: AnyJob,
    snapshot: CursorSnapshot,
    advanced: Callable[[], None] = lambda: None,
    with_hooks: Callable[[Call], EnqueueRequest] = lambda call: call.request,
) -> Made | None:
    """Enqueue the due runs of one schedule. `snapshot` has its cursors, and `advanced` is called before the commit.

    Returns None if another process has locked a cursor, if it was changed or deleted, or if nothing is due.
    """
    with db.transaction(conn):
        cursors = _lock(conn, db, job, snapshot)
        if not cursors or is_changed(job, cursors) or is_paused(cursors):
            return None
        last = last_of(cursors)
        now = database_now(conn, db)
        planned = plan(_schedule(job), last.last_minute, now)
        if planned is None:
            return None
        minutes = planned.minutes
        if _schedule(job).overlap == "skip" and minutes:
            minutes = [] if _is_active(conn, last.last_id) else minutes[:1]
        requests = [replace(with_hooks(job.prepare()), run_at=minute) for minute in minutes]
        enqueued = _enqueue(conn, db, job, requests)
        _advance(conn, db, cursors, planned.cursor, now, (minutes[-1], enqueued[-1].id) if minutes else None)
        advanced()
    return Made(requests, enqueued, planned.left_out, len(planned.minutes) - len(minutes), last.last_minute)


def _lock(conn: Connection, db: Database, job: AnyJob, snapshot: CursorSnapshot) -> list[Cursor]:
    """Lock and return the job's cursors. Return an empty list if another transaction has locked any."""
    statement = select(*_COLUMNS).where(_named(db, job.names)).order_by(schema.schedule.c.name)
    found = [_cursor_of(row) for row in conn.execute(statement.with_for_update(skip_locked=True))]
    return found if {cursor.name for cursor in found} >= {cursor.name for cursor in snapshot.of(job)} else []


def _is_active(conn: Connection, id: int | None) -> bool:
    if id is None:
        return False
    return conn.execute(select(schema.job.c.state).where(schema.job.c.id == id)).scalar() in ACTIVE


def _enqueue(conn: Connection, db: Database, job: AnyJob, requests: Sequence[EnqueueRequest]) -> list[Enqueued]:
    insertion = Insertion(db, job, requests, exact=True)
    insertion.join(conn)
    return insertion.results()


def _advance(
    conn: Connection,
    db: Database,
    cursors: Sequence[Cursor],
    minute: datetime,
    now: datetime,
    last: tuple[datetime, int] | None,
) -> None:
    values: dict[str, Any] = {"last_minute": minute, "updated_at": now}
    if last is not None:
        values |= {"last_run_at": last[0], "last_id": last[1]}
    names = [cursor.name for cursor in cursors]
    conn.execute(schema.schedule.update().where(_named(db, names)).values(values))


# --- operator actions ------------------------------------------------------------------------------------------


def accept(db: Database, job: AnyJob, by: str | None) -> Operation[bool]:
    """Accept the job's cron expression. Return False if it is unchanged. Raises NotFound without a cursor."""
    accepted: bool = yield Step(lambda conn: _accept(conn, db, job, by))
    return accepted


def forget(db: Database, name: str, by: str | None) -> Operation[None]:
    """Delete the cursor of this name. Raises NotFound."""
    yield Step(lambda conn: _forget(conn, db, name, by))


def run_now(db: Database, job: AnyJob, request: EnqueueRequest, by: str | None) -> Operation[Enqueued]:
    """Enqueue one extra run, due now. The cursor stays where it is."""
    made: Enqueued = yield Step(lambda conn: _run_now(conn, db, job, request, by))
    return made


def pause(db: Database, job: AnyJob, by: str | None) -> Operation[bool]:
    """Pause the schedule. Return False if it was already paused."""
    changed: bool = yield Step(lambda conn: _set_paused(conn, db, job, by, pause=True))
    return changed


def resume(db: Database, job: AnyJob, by: str | None) -> Operation[bool]:
    """Resume the schedule, skipping the runs of the pause. Return False if it wasn't paused."""
    changed: bool = yield Step(lambda conn: _set_paused(conn, db, job, by, pause=False))
    return changed


def _run_now(conn: Connection, db: Database, job: AnyJob, request: EnqueueRequest, by: str | None) -> Enqueued:
    now, skips = database_now(conn, db), _schedule(job).overlap == "skip"
    if skips:
        if not (seen := read(conn, db).of(job)):  # no worker has seen the schedule yet
            _insert(conn, db, [_first(db, job, now, floor_minute(now), None)])
        last = last_of(_locked(conn, db, job.names)).last_id
        # In MySQL's REPEATABLE READ, only the locking read sees a run that is newer than the caller's snapshot.
        is_newer = last not in {None, *(each.last_id for each in seen)}
        if is_newer or _is_active(conn, last):
            raise InvalidState(
                f'schedule {job.name!r} has overlap="skip", and its last run (job {last}) is still pending or '
                f"running; wait for it, or cancel it"
            )
    [made] = _enqueue(conn, db, job, [replace(request, run_at=now)])
    if skips:
        conn.execute(schema.schedule.update().where(_named(db, job.names)).values(last_id=made.id))
    audit.note(conn, db, audit.Action.RUN, detail={"schedule": job.name}, by=by)
    return made


def _set_paused(conn: Connection, db: Database, job: AnyJob, by: str | None, *, pause: bool) -> bool:
    now = database_now(conn, db)
    if not read(conn, db).of(job):  # no worker has seen the schedule yet
        if not pause:
            return False
        _insert(conn, db, [_first(db, job, now, floor_minute(now), None)])
    there = _locked(conn, db, job.names)
    if is_paused(there) is pause:
        return False
    values: dict[str, Any] = {"paused_at": now if pause else None, "updated_at": now}
    if not pause:
        values["last_minute"] = max(floor_minute(now), last_of(there).last_minute)
    conn.execute(schema.schedule.update().where(_named(db, job.names)).values(values))
    action = audit.Action.PAUSE if pause else audit.Action.RESUME
    audit.note(conn, db, action, detail={"schedule": job.name}, by=by)
    return True


def _accept(conn: Connection, db: Database, job: AnyJob, by: str | None) -> bool:
    there = _locked(conn, db, job.names)
    if not is_changed(job, there):
        return False
    now = database_now(conn, db)
    # The new expression didn't apply before now, so don't catch up.
    minute = max(floor_minute(now), last_of(there).last_minute)
    values = {"fingerprint": _schedule(job).cron.fingerprint, "last_minute": minute, "updated_at": now}
    conn.execute(schema.schedule.update().where(_named(db, job.names)).values(values))
    audit.note(conn, db, audit.Action.ACCEPT, detail={"schedule": job.name}, by=by)
    return True


def _forget(conn: Connection, db: Database, name: str, by: str | None) -> None:
    _locked(conn, db, [name])
    conn.execute(schema.schedule.delete().where(_named(db, [name])))
    audit.note(conn, db, audit.Action.FORGET, detail={"schedule": name}, by=by)


def _locked(conn: Connection, db: Database, names: Sequence[str]) -> list[Cursor]:
    statement = select(*_COLUMNS).where(_named(db, names)).order_by(schema.schedule.c.name)
    found = [_cursor_of(row) for row in conn.execute(statement.with_for_update())]
    if not found:
        raise NotFound(
            f"no schedule {names[0]!r} has a cursor in database {db.name!r}; `rowlock schedules list` shows them"
        )
    return found


def _named(db: Database, names: Sequence[str]) -> ColumnElement[bool]:
    """Return the condition for cursors of these names, in a form that uses the index."""
    if db.dialect.name_hash is None:
        return schema.schedule.c.name.in_(names)
    # Use hex literals, which work in any connection character set.
    hashes: list[ColumnElement[Any]] = [
        literal_column(f"X'{sha256(name.encode()).hexdigest()}'", LargeBinary) for name in names
    ]
    return column(db.dialect.name_hash).in_(hashes)


def _schedule(job: AnyJob) -> Schedule:
    assert job.schedule is not None
    return job.schedule
