"""Create, change, pause and delete stored schedules. Unless noted, a function needs an open transaction."""

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.errors import InvalidState, NotFound
from rowlock.features.schedules import heartbeats, sql
from rowlock.features.schedules.calls import encode_call
from rowlock.features.schedules.catch_up import plan_runs, with_backlog
from rowlock.features.schedules.declarations import ScheduleDefinition
from rowlock.features.schedules.resolver import is_changed, is_name_taken, rows_of
from rowlock.features.schedules.schedule import Schedule, decode_schedule
from rowlock.features.schedules.sql import ScheduleRow, SuspendReason
from rowlock.store.admin import audit
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import database_now

MAX_BACKLOG = 10_080
"""Max overdue runs that are kept when a schedule's times change: one week at one run per minute."""


def not_found(db: Database, name: str, hint: str = "") -> NotFound:
    """Return the `NotFound` error for an unknown schedule name."""
    hint = hint or ". If it is declared in code, import its module. See `rowlock schedules list`."
    return NotFound(f"Database {db.name!r} has no schedule {name!r}{hint}")


def _columns(db: Database, definition: ScheduleDefinition) -> dict[str, Any]:
    values = {"job": db.dialect.as_text(definition.job.name), "timing": definition.schedule.encode(), "problem": ""}
    if definition.declared:
        return values | {"timing_hash": definition.schedule.fingerprint, "fingerprint": "", "request": ""}
    call = definition.call()
    return values | {"timing_hash": "", "fingerprint": call._request.fingerprint, "request": encode_call(call)}


def _fill(conn: Connection, db: Database, definition: ScheduleDefinition, start: datetime, **inherited: Any) -> None:
    """Fill the row that `lock_or_create` has inserted."""
    name = definition.name
    next_at = definition.schedule.next(start)
    values = {"name": db.dialect.as_text(name), "cursor_at": start, "updated_at": start, "next_at": next_at}
    sql.update(conn, [sql.id_of(name)], _columns(db, definition) | values | inherited)


def _due(schedule: Schedule, row: ScheduleRow, until: datetime) -> Sequence[datetime]:
    """Return the runs that a row owes up to a time."""
    return with_backlog(schedule, row.backlog_times, plan_runs(schedule, row.cursor_at, until, MAX_BACKLOG)).times[
        :MAX_BACKLOG
    ]


def _inherit(conn: Connection, db: Database, definition: ScheduleDefinition, aliases: Sequence[ScheduleRow]) -> None:
    """Fill a new name's row from the rows of its earlier names."""
    row = sql.furthest(aliases)
    inherited = {name: getattr(row, name) for name in ("timing", "backlog", "last_run_at", "recent_ids", "skipped")}
    paused = next((each for each in aliases if each.paused_at), row)
    inherited |= {"paused_at": paused.paused_at, "paused_by": paused.paused_by}
    if row.backlog:
        inherited["next_at"] = row.cursor_at
    _fill(conn, db, definition, row.cursor_at, max_job_id=row.last_id, **inherited)


def _redefine(
    conn: Connection, db: Database, definition: ScheduleDefinition, rows: Sequence[ScheduleRow], *, catch_up: bool
) -> None:
    """Replace a definition. New times apply from now on. With `catch_up`, runs that are already due are kept."""
    row = sql.furthest(rows)
    now = database_now(conn, db)
    old = decode_schedule(row.timing)
    paused = any(each.paused_at for each in rows)
    cursor = max(now, row.cursor_at)
    backlog = list[datetime]()
    if not sql.ROW_FORMAT.is_readable(row):
        cursor = now
    elif catch_up and old is not None and not paused:
        if old.fingerprint == definition.schedule.fingerprint:
            cursor = row.cursor_at
            backlog = row.backlog_times
        else:
            backlog = _due(old.without_catch_up_max() if definition.job._definition.strict else old, row, now)
    next_at = None if paused else backlog[0] if backlog else definition.schedule.next(cursor)
    values = {"cursor_at": cursor, "next_at": next_at, "backlog": sql.backlog_of(backlog)}
    sql.update(conn, [each.id for each in rows], _columns(db, definition) | values | {"updated_at": now})


# --- run-time schedules ----------------------------------------------------------------------------------------


def put(conn: Connection, db: Database, definition: ScheduleDefinition) -> bool:
    """Create, replace or rename a run-time schedule. Return whether it is new."""
    locked = {name: sql.lock_or_create(conn, db, name) for name in sorted(definition.names, key=sql.id_of)}
    rows = [row for row in locked.values() if row]
    if declared := next((row for row in rows if row.declared), None):
        for name in [name for name, row in locked.items() if row is None]:  # the caller may still commit
            sql.delete(conn, name, declared=False)
        raise declared_error(declared.name)
    if not rows:
        _fill(conn, db, definition, database_now(conn, db))
    elif any(row.name != definition.name for row in rows):
        _inherit(conn, db, definition, rows)
        _redefine(conn, db, definition, sql.lock(conn, [definition.name]), catch_up=True)
    else:
        _redefine(conn, db, definition, rows, catch_up=True)
    for alias in definition.names[1:]:
        sql.delete(conn, alias, declared=False)
    return not rows


def delete(conn: Connection, db: Database, name: str, by: str | None) -> bool:
    """Delete a run-time schedule. Return False if there is none."""
    # In MySQL's REPEATABLE READ, deleting a missing row would take a gap lock, and block the puts of other names.
    row = sql.lock_or_create(conn, db, name)
    if row is not None and row.declared:
        raise declared_error(name)
    sql.delete(conn, name, declared=False)
    if row is not None:
        audit.write_entry(conn, db, audit.Action.DELETE, detail={"schedule": name}, by=by)
    return row is not None


def declared_error(name: str) -> InvalidState:
    """Return the error for a put or delete of a declared schedule."""
    return InvalidState(
        f"Schedule {name!r} was declared in code, so it can't be changed or deleted at run time. Pause it, or remove "
        "the declaration and run `rowlock schedules forget`."
    )


# --- declared schedules ----------------------------------------------------------------------------------------


def create(conn: Connection, db: Database, definition: ScheduleDefinition, start: datetime | None = None) -> None:
    """Store a declared schedule if it is missing. Its cursor is copied from an alias, else it is `start` or now."""
    aliases = sql.lock(conn, definition.names[1:])
    if is_changed(definition, aliases) or not all(map(sql.ROW_FORMAT.is_readable, aliases)):
        return
    # A row with a damaged name exists, although `register` didn't find it by that name.
    if sql.read(conn, db, [definition.name]) or sql.lock_or_create(conn, db, definition.name) is not None:
        return
    if aliases:
        _inherit(conn, db, definition, aliases)
    else:
        _fill(conn, db, definition, start or database_now(conn, db))


def register(
    conn: Connection,
    db: Database,
    declared: Sequence[ScheduleDefinition],
    *,
    follow: bool = False,
    start: datetime | None = None,
) -> list[ScheduleDefinition]:
    """Sync the declared schedules to their rows. Return the schedules whose stored times still differ."""
    stored = sql.read(conn, db, (name for each in declared for name in each.names))
    changed: list[ScheduleDefinition] = []
    for each in declared:
        rows = rows_of(each, stored)
        if is_changed(each, rows) and not (follow and _take_over(conn, db, each, len(rows))):
            changed.append(each)
        elif each.name not in stored:
            with db.transaction(conn):
                create(conn, db, each, start)
        elif any(row.problem or (row.job, row.timing) != (each.job.name, each.schedule.encode()) for row in rows):
            _refresh(conn, db, each)
    return changed


def _refresh(conn: Connection, db: Database, definition: ScheduleDefinition) -> None:
    """Reactivate a declared schedule, and store its current job and options for workers that don't declare it."""
    with db.transaction(conn):
        rows = sql.lock(conn, definition.names, skip_locked=True)
        if all(map(sql.ROW_FORMAT.is_readable, rows)) and not is_changed(definition, rows):
            sql.reactivate(conn, [row for row in rows if row.problem])
            sql.update(conn, [row.id for row in rows], _columns(db, definition))


def skip(conn: Connection, row: ScheduleRow, since: datetime, now: datetime) -> bool:
    """Skip the runs after `since` of a schedule that nobody declares. Return False if its times are unreadable.

    Runs before `since` fell into a downtime. They wait in the backlog, in case the schedule is declared again.
    """
    if (schedule := decode_schedule(row.timing)) is None:
        return False
    cursor = max(now, row.cursor_at)
    values = {"cursor_at": cursor, "next_at": None, "problem": SuspendReason.UNDECLARED.value}
    if not row.paused_at:
        values |= {"next_at": schedule.next(cursor), "backlog": sql.backlog_of(_due(schedule, row, since))}
    sql.update(conn, [row.id], values)
    return True


def _take_over(conn: Connection, db: Database, definition: ScheduleDefinition, expected_rows: int) -> bool:
    """Store the new times, unless a live worker still declares the old times. Return True on success."""
    with db.transaction(conn):
        rows = sql.lock(conn, definition.names, skip_locked=True)
        if is_name_taken(rows):  # no rollback could bring a run-time schedule back
            return False
        if not all(map(sql.ROW_FORMAT.is_readable, rows)):
            return False
        old = {heartbeats.version(row.name, row.timing_hash) for row in rows if is_changed(definition, [row])}
        if len(rows) < expected_rows or old & heartbeats.live_versions(conn, database_now(conn, db)):
            return False
        if old:
            _redefine(conn, db, definition, rows, catch_up=True)
            audit.write_entry(conn, db, audit.Action.ACCEPT, detail={"schedule": definition.name}, by="worker")
    return True


def accept(conn: Connection, db: Database, definition: ScheduleDefinition, by: str | None) -> bool:
    """Store a declared schedule's changed times, or replace its unreadable row. Return False if neither is needed."""
    if not (rows := sql.lock(conn, definition.names)):
        raise not_found(db, definition.name, ". It will be stored when the first worker starts.")
    if not is_changed(definition, rows) and all(map(sql.ROW_FORMAT.is_readable, rows)):
        return False
    _redefine(conn, db, definition, rows, catch_up=False)
    audit.write_entry(conn, db, audit.Action.ACCEPT, detail={"schedule": definition.name}, by=by)
    return True


def forget(conn: Connection, db: Database, name: str, by: str | None) -> None:
    """Delete the row of a schedule that was declared."""
    if not sql.delete(conn, name, declared=True):
        raise not_found(db, name, " that was declared in code. For others, use `rowlock schedules delete`.")
    audit.write_entry(conn, db, audit.Action.FORGET, detail={"schedule": name}, by=by)


# --- both kinds ------------------------------------------------------------------------------------------------


def set_paused(conn: Connection, db: Database, rows: Sequence[ScheduleRow], *, paused: bool, by: str | None) -> bool:
    """Pause or resume a schedule whose rows are locked. Return False if it is in that state already."""
    if any(row.paused_at for row in rows) is paused:
        return False
    row = sql.furthest(rows)
    now = database_now(conn, db)
    values: dict[str, Any] = {"paused_at": now, "paused_by": by and db.dialect.as_text(by), "next_at": None}
    if not paused:
        cursor = max(now, row.cursor_at) if sql.ROW_FORMAT.is_readable(row) else now
        schedule = decode_schedule(row.timing)
        next_at = schedule.next(cursor) if schedule else cursor
        values = {"cursor_at": cursor, "next_at": next_at, "backlog": "", "problem": ""}
        values |= {"paused_at": None, "paused_by": None}
    sql.update(conn, [each.id for each in rows], values | {"updated_at": now})
    return True
