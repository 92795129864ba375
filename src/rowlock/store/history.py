"""Counts and durations of attempts, for each queue and job, in buckets of 15 minutes and of 2 hours.

All workers add to the same rows, so reading them doesn't get slower with more workers or more stored jobs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import Select, func, select
from sqlalchemy.engine import Connection

from rowlock.model.batched import batched
from rowlock.model.validation import check_int
from rowlock.store import schema
from rowlock.store.db import database_now
from rowlock.store.dialects.base import digest, fetch
from rowlock.store.row_format import RowFormat
from rowlock.store.types import uncached

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext

QUARTER = timedelta(minutes=15)
ROLLUP = timedelta(hours=2)
"""The width of the buckets for periods longer than a day."""
IDS_PER_BUCKET = 2**38
_ROWS_PER_INSERT = 200
MAX_COUNTER = 2**53
"""Sums leave out rows with a negative or a higher counter, which could overflow them."""


class Counters(NamedTuple):
    """Attempt totals. `run_us` is the total run time of `runs` attempts, `wait_us` the total wait of `claims` jobs."""

    succeeded: int = 0
    failed: int = 0
    runs: int = 0
    run_us: int = 0
    claims: int = 0
    wait_us: int = 0

    @property
    def run_time(self) -> timedelta | None:
        """The mean run time of the handler, or None if none has ended."""
        return timedelta(microseconds=self.run_us / self.runs) if self.runs else None

    @property
    def waiting_time(self) -> timedelta | None:
        """The mean time from due to claimed, or None if nothing was claimed."""
        return timedelta(microseconds=self.wait_us / self.claims) if self.claims else None


class Totals(NamedTuple):
    """The counters of one job in one queue. For a queue table, both names are the subscription's."""

    queue: str
    job: str
    counters: Counters

    @property
    def succeeded(self) -> int:
        """The number of attempts that succeeded."""
        return self.counters.succeeded

    @property
    def failed(self) -> int:
        """The number of attempts that failed."""
        return self.counters.failed


def combined(counters: Iterable[Counters]) -> Counters:
    """Return the sum of these counters."""
    return Counters(*map(sum, zip(*counters, strict=True)))


def bucket_start(moment: datetime, width: timedelta) -> datetime:
    """Round a time down to the start of its bucket."""
    return moment - (moment - datetime.fromtimestamp(0, UTC)) % width


def _first_id(start: datetime, width: timedelta) -> int:
    """Return a bucket's lowest row id. A row's id is this value plus a hash of its queue and job.

    With such ids, a time period is one primary key range, and the upsert needs no second unique index, whose gap locks
    would deadlock on MySQL. Buckets are numbered from 1970, so the ids of 15-minute and 2-hour buckets don't collide.
    """
    return int(start.timestamp() // width.total_seconds()) * IDS_PER_BUCKET


def add(conn: Connection, db: SqlContext, new: Mapping[tuple[str, str], Counters], at: datetime | None = None) -> None:
    """Add counters, keyed by queue and job, to the buckets of the time `at`. The default is now."""
    at = at or database_now(conn, db)
    by_id = {
        _first_id(at, width) + int.from_bytes(digest(*names)) % IDS_PER_BUCKET: (width, *names)
        for names in new
        for width in (QUARTER, ROLLUP)
    }
    rows = sorted(by_id.items())  # all workers lock the rows in the same order
    insert = f"INSERT INTO rowlock_history (id, at, minutes, queue, job, {', '.join(Counters._fields)})"
    upsert = db.dialect.or_increment("rowlock_history", "id", *Counters._fields)
    for part in batched(rows, _ROWS_PER_INSERT):
        values: list[str] = []
        params: dict[str, Any] = {}
        for n, (id, (width, queue, job)) in enumerate(part):
            numbers = ", ".join(map(str, new[queue, job]))
            values.append(f"({id}, :at{n}, {width.seconds // 60}, :queue{n}, :job{n}, {numbers})")
            params |= {f"at{n}": db.dialect.to_db(bucket_start(at, width)), f"queue{n}": queue, f"job{n}": job}
        # Bypass SQLAlchemy's statement cache. The inlined values make each statement unique.
        statement = uncached(f"{insert} VALUES {', '.join(values)} {upsert}")
        conn.execute(statement, params)


def history(
    conn: Connection, db: SqlContext, quarters: int, queue: str | None = None, job: str | None = None
) -> dict[datetime, Counters]:
    """Return the counters of the last `quarters` * 15 minutes by bucket start, oldest first, without gaps."""
    period, c = _last_quarters(conn, db, quarters), schema.history.c
    found = {row.at: _counters(row) for row in fetch(conn, _sums(period, queue, job).add_columns(c.at).group_by(c.at))}
    return {at: found.get(at, Counters()) for at in period.starts}


def totals(
    conn: Connection, db: SqlContext, quarters: int, queue: str | None = None, job: str | None = None
) -> list[Totals]:
    """Return the sums of the last `quarters` quarters of an hour, for each queue and job that had an attempt."""
    c = schema.history.c
    sums = _sums(_last_quarters(conn, db, quarters), queue, job)
    # Grouping by the hash is much faster than by the long names.
    groups = sums.add_columns(func.max(c.id).label("id")).group_by(c.id % IDS_PER_BUCKET).subquery()
    named = select(groups, c.queue, c.job).join(schema.history, c.id == groups.c.id)
    return sorted(Totals(row.queue, row.job, _counters(row)) for row in fetch(conn, named))


class _Period(NamedTuple):
    starts: list[datetime]
    width: timedelta


def _last_quarters(conn: Connection, db: SqlContext, quarters: int) -> _Period:
    length = quarters * QUARTER
    width = QUARTER if length <= timedelta(days=1) else ROLLUP
    last = bucket_start(database_now(conn, db), width)
    return _Period([last - n * width for n in reversed(range(length // width))], width)


def _sums(period: _Period, queue: str | None, job: str | None) -> Select[Any]:
    c = schema.history.c
    names = [column == value for column, value in ((c.queue, queue), (c.job, job)) if value is not None]
    readable = [c[name].between(0, MAX_COUNTER) for name in Counters._fields]
    sums = select(*(func.sum(c[name]).label(name) for name in Counters._fields))
    starts, width = period
    return sums.where(
        c.id >= _first_id(starts[0], width), c.id < _first_id(starts[-1] + width, width), *names, *readable
    )


def _counters(row: Any) -> Counters:
    return Counters(*(int(getattr(row, name)) for name in Counters._fields))


def _check_counters(row: Any) -> None:
    for counter in _counters(row):
        check_int(counter, what="a counter", low=0, high=MAX_COUNTER)


ROW_FORMAT = RowFormat(
    schema.history.c.id, _check_counters, select(schema.history).order_by(schema.history.c.id.desc())
)
