"""The rows that tests leave in a database, and the notes in `rowlock_meta` by which the next run knows them.

While a run is open, its note says that all rows are those of tests. That note stays if the run is killed.

A clean exit replaces it. A row has no owner, so the new notes go by its time. All times up to the run's end belong to
tests. A test's clock can be ahead of that, so each later time gets a note of its own.
"""

from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from sqlalchemy import Connection, select

from rowlock.store import clock, schema
from rowlock.store.connections.database import Database

JOB_TIMES = (schema.job.c.created_at, schema.debounce.c.created_at, schema.schedule.c.updated_at)
"""The columns that date a job, or a row that becomes one."""
_PREFIX = "tests:"
_UNTIL = "tests:until"
_OPEN_END = datetime(9999, 1, 1, tzinfo=UTC)
"""The end of a run that hasn't ended."""


class Leftovers(NamedTuple):
    """The times of the rows that tests have left in a database."""

    until: datetime
    later_times: Collection[datetime]

    def include(self, time: datetime) -> bool:
        """Return whether a row with this time is an earlier run's, or has a time that this run's clock was set to."""
        return time <= self.until or time in self.later_times or clock.was_set_back_to(time)


def read(meta_rows: Mapping[str, str]) -> Leftovers:
    """Return what the notes among the rows of `rowlock_meta` say."""
    times = {name: datetime.fromisoformat(value) for name, value in meta_rows.items() if name.startswith(_PREFIX)}
    until = times.pop(_UNTIL, datetime(1970, 1, 1, tzinfo=UTC))
    return Leftovers(until, set(times.values()))


def delete_all_rows(conn: Connection, _db: Database) -> None:
    """Delete the rows that earlier tests have left."""
    for table in reversed(schema.metadata.sorted_tables):
        # SELECT first, because a DELETE on an empty table can lock the whole index and block another test's inserts.
        if table is not schema.meta and conn.exec_driver_sql(f"SELECT 1 FROM {table.name} LIMIT 1").first():  # noqa: S608
            conn.execute(table.delete())


def note_open_run(conn: Connection, db: Database) -> None:
    """Note that all rows are those of tests, also future ones, until `note_end`."""
    _replace_notes(conn, db, {_UNTIL: _OPEN_END})


def note_end(conn: Connection, db: Database, now: datetime) -> None:
    """Note that only the present rows are those of tests. Leave no note if there are none."""
    columns = (*JOB_TIMES, schema.worker.c.started_at)
    if any(conn.scalar(select(column).limit(1)) for column in columns):
        later_times = {time for column in columns for time in conn.scalars(select(column).where(column > now))}
        _replace_notes(conn, db, {_UNTIL: now} | {f"{_PREFIX}{n}": time for n, time in enumerate(later_times)})
    else:
        delete_notes(conn, db)


def delete_notes(conn: Connection, db: Database) -> None:
    """Delete all notes, so that the next run takes every row for real."""
    _replace_notes(conn, db, {})


def _replace_notes(conn: Connection, db: Database, times: Mapping[str, datetime]) -> None:
    with db.transaction(conn):
        conn.execute(schema.meta.delete().where(schema.meta.c.name.startswith(_PREFIX)))
        if rows := [{"name": name, "value": time.isoformat()} for name, time in times.items()]:
            conn.execute(schema.meta.insert(), rows)
