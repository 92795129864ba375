"""Group dead and blocked jobs by their name and error, to see what has gone wrong and how often."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from sqlalchemy import ColumnClause, column, text
from sqlalchemy.engine import Connection

from rowlock.model.settlement import State
from rowlock.store.admin.counts import EXACT, table_of
from rowlock.store.admin.records import JobRecord, listed
from rowlock.store.dialects.base import fetch
from rowlock.store.utc_datetime import Instant

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext

_GROUP = "job, state, error_category, error_class"


@dataclass(frozen=True, slots=True)
class Failure:
    """Dead or blocked jobs of one name that ended with the same error. Times are aware and in UTC."""

    job: str
    state: State
    category: str | None
    error: str | None
    """The exception's class, or None if there was no exception."""
    count: int
    first: datetime | None
    last: datetime | None
    """When the group's first and last job finished."""
    latest: JobRecord
    """The newest job of the group."""


def failures(conn: Connection, db: SqlContext) -> list[Failure]:
    """Return the groups, latest failure first. Only the newest 10,000 jobs of each state are read."""
    found: list[Any] = []
    for state in (State.DEAD, State.BLOCKED):
        newest = (
            f"SELECT id, finished_at, {_GROUP} FROM {table_of(db, state)}"
            f" ORDER BY created_at DESC, id DESC LIMIT {EXACT}"
        )
        statement = text(
            f"SELECT {_GROUP}, COUNT(*) AS records, MIN(finished_at) AS first, MAX(finished_at) AS last, MAX(id) AS id"
            f" FROM ({newest}) AS newest GROUP BY {_GROUP}"
        )
        names = (*_GROUP.split(", "), "records", "first", "last", "id")
        times = {"first": Instant, "last": Instant}
        columns: list[ColumnClause[Any]] = [column(name, times.get(name)) for name in names]
        found += fetch(conn, statement.columns(*columns))
    records = {record.id: record for record in listed(conn, db, [row.id for row in found])}
    groups = [
        Failure(
            row.job,
            State(row.state),
            row.error_category,
            row.error_class,
            int(row.records),
            row.first,
            row.last,
            records[row.id],
        )
        for row in found
        if row.id in records
    ]
    return sorted(groups, key=lambda group: group.latest.finished_at or group.latest.created_at, reverse=True)
