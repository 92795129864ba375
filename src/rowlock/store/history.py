"""Counts of succeeded and failed attempts, in 15-minute buckets.

Each worker updates its own rows, which avoids both lock contention and counting the job table.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import func, select
from sqlalchemy.engine import Connection

from rowlock.store import schema
from rowlock.store.db import database_now

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext

QUARTER = timedelta(minutes=15)


class Quarter(NamedTuple):
    """The counts of one 15-minute bucket."""

    at: datetime
    """The start of the bucket."""
    succeeded: int
    failed: int


class Place(NamedTuple):
    """The history row that a worker last updated."""

    id: int
    at: datetime


def quarter_of(moment: datetime) -> datetime:
    """Round a time down to the start of its 15-minute bucket."""
    return moment.replace(minute=moment.minute // 15 * 15, second=0, microsecond=0)


def add(conn: Connection, db: SqlContext, succeeded: int, failed: int, last: Place | None) -> Place:
    """Add a worker's counts to the current bucket. Pass the returned row as `last` next time."""
    c, at = schema.history.c, quarter_of(database_now(conn, db))
    if last is not None and last.at == at:
        sums = {"succeeded": c.succeeded + succeeded, "failed": c.failed + failed}
        conn.execute(schema.history.update().where(c.id == last.id).values(sums))
        return last
    made = conn.execute(schema.history.insert().values(at=at, succeeded=succeeded, failed=failed))
    assert made.inserted_primary_key is not None
    return Place(made.inserted_primary_key[0], at)


def history(conn: Connection, db: SqlContext, quarters: int) -> list[Quarter]:
    """Return the last `quarters` buckets, oldest first, including empty ones."""
    last, c = quarter_of(database_now(conn, db)), schema.history.c
    times = [last - n * QUARTER for n in reversed(range(quarters))]
    succeeded, failed = func.sum(c.succeeded).label("succeeded"), func.sum(c.failed).label("failed")
    sums = select(c.at, succeeded, failed).where(c.at >= times[0]).group_by(c.at)
    found = {row.at: Quarter(row.at, int(row.succeeded), int(row.failed)) for row in conn.execute(sums)}
    return [found.get(at, Quarter(at, 0, 0)) for at in times]
