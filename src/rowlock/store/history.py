"""Counts and durations of attempts, for each queue and job, in buckets of a minute, 15 minutes and 2 hours.

All workers add to the same rows, so reading them doesn't get slower with more workers or more stored jobs.
"""

import operator
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Select, func, literal_column, select
from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.model.helpers.percentiles import BINS, percentile
from rowlock.model.helpers.validation import check_int
from rowlock.store import schema
from rowlock.store.dialects.base import digest, fetch
from rowlock.store.row_format import MAX_CHECKED, RowFormat
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.sql_text import uncached

MINUTE = timedelta(minutes=1)
QUARTER = timedelta(minutes=15)
ROLLUP = timedelta(hours=2)
KEPT = {MINUTE: timedelta(hours=1), QUARTER: timedelta(days=1), ROLLUP: timedelta(days=7)}
"""The widths of the buckets, and how long each is kept. Every attempt is added to one bucket of each width."""
IDS_PER_BUCKET = 2**36
_ROWS_PER_INSERT = 300
MAX_COUNTER = 2**53
"""Sums and increments leave out rows with a negative or a higher counter, which could overflow them."""
_TOTALS = ("succeeded", "failed", "runs", "run_us", "claims", "wait_ms")
COLUMNS = (*_TOTALS, *(f"{kind}_{n}" for kind in ("run", "wait") for n in range(BINS)))
"""The columns with counters, in the order of `Counters.numbers`."""
_NO_BINS = (0,) * BINS


class Period(NamedTuple):
    """The latest buckets of one of the widths in `KEPT`, including the current one."""

    buckets: int
    width: timedelta


class Counters(NamedTuple):
    """Attempt totals. `run_us` is the total run time of `runs` attempts, and `claims` counts all starts."""

    succeeded: int = 0
    failed: int = 0
    runs: int = 0
    run_us: int = 0
    claims: int = 0
    wait_ms: int = 0
    """The sum of the known waits, in ms. In microseconds, a million waits of three hours would exceed `MAX_COUNTER`."""
    run_bins: tuple[int, ...] = _NO_BINS
    """The number of run times in each bin of `model/helpers/percentiles.py`."""
    wait_bins: tuple[int, ...] = _NO_BINS

    @classmethod
    def of(cls, numbers: Iterable[int]) -> Counters:
        """Return the counters that have these `numbers`. The bins may be missing."""
        succeeded, failed, runs, run_us, claims, wait_ms, *bins = numbers
        run_bins = tuple(bins[:BINS]) or _NO_BINS
        wait_bins = tuple(bins[BINS:]) or _NO_BINS
        return cls(succeeded, failed, runs, run_us, claims, wait_ms, run_bins, wait_bins)

    @property
    def numbers(self) -> tuple[int, ...]:
        """The values of `COLUMNS`."""
        totals = (self.succeeded, self.failed, self.runs, self.run_us, self.claims, self.wait_ms)
        return (*totals, *self.run_bins, *self.wait_bins)

    def minus(self, earlier: Counters) -> Counters:
        """Return what was counted since `earlier`."""
        return Counters.of(map(operator.sub, self.numbers, earlier.numbers, strict=True))

    def run_time(self, percent: int) -> timedelta | None:
        """Estimate a percentile of the handler's run time. Return None if no handler has ended."""
        return percentile(self.run_bins, self.run_us, percent)

    def waiting_time(self, percent: int) -> timedelta | None:
        """Estimate a percentile of the time from due to claimed. Return None if no wait is known."""
        return percentile(self.wait_bins, self.wait_ms * 1000, percent)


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


def sum_counters(counters: Iterable[Counters]) -> Counters:
    """Return the sum of these counters."""
    return Counters.of(map(sum, zip(Counters().numbers, *(each.numbers for each in counters), strict=True)))


def bucket_start(moment: datetime, width: timedelta) -> datetime:
    """Round a time down to the start of its bucket."""
    return moment - (moment - datetime.fromtimestamp(0, UTC)) % width


def _first_id(start: datetime, width: timedelta) -> int:
    """Return a bucket's lowest row id. A row's id is this value plus a hash of its queue and job.

    With such ids, a time period is one primary key range, and the upsert needs no second unique index, whose gap locks
    would deadlock on MySQL. Buckets are numbered from 1970, so the ids of different widths don't collide.
    """
    return int(start.timestamp() // width.total_seconds()) * IDS_PER_BUCKET


def add_counters(
    conn: Connection, db: SqlContext, new: Mapping[tuple[str, str], Counters], age: timedelta = timedelta(0)
) -> None:
    """Add counters, keyed by queue and job, to the buckets of the time that is `age` ago."""
    at = database_now(conn, db) - age
    by_id = {
        _first_id(at, width) + int.from_bytes(digest(*names)) % IDS_PER_BUCKET: (width, *names)
        for names in new
        for width in KEPT
    }
    rows = sorted(by_id.items())  # all workers lock the rows in the same order
    insert = f"INSERT INTO rowlock_history (id, at, minutes, expires_at, queue, job, {', '.join(COLUMNS)})"
    # A bitwise OR keeps the condition short. MySQL repeats it for each column.
    readable = f"({' | '.join(f'rowlock_history.{name}' for name in COLUMNS)}) BETWEEN 0 AND {MAX_COUNTER}"
    upsert = db.dialect.or_increment("rowlock_history", "id", *COLUMNS, only_if=readable)
    for part in batched(rows, _ROWS_PER_INSERT):
        values: list[str] = []
        params: dict[str, Any] = {}
        for n, (id, (width, queue, job)) in enumerate(part):
            numbers = ", ".join(map(str, new[queue, job].numbers))
            start = bucket_start(at, width)
            values.append(f"({id}, :at{n}, {width // MINUTE}, :expires{n}, :queue{n}, :job{n}, {numbers})")
            params |= {f"at{n}": db.dialect.to_db(start), f"expires{n}": db.dialect.to_db(start + KEPT[width])}
            params |= {f"queue{n}": queue, f"job{n}": job}
        # Bypass SQLAlchemy's statement cache. The inlined values make each statement unique.
        statement = uncached(f"{insert} VALUES {', '.join(values)} {upsert}")
        conn.execute(statement, params)


def read_history(
    conn: Connection,
    db: SqlContext,
    period: Period,
    queue: str | None = None,
    job: str | None = None,
    *,
    bins: bool = False,
) -> dict[datetime, Counters]:
    """Return the counters of a period by bucket start, oldest first, without gaps. Percentiles need the `bins`."""
    starts = _starts(conn, db, period)
    c = schema.history.c
    sums = _sums(starts, period.width, queue, job, bins=bins).add_columns(c.at).group_by(c.at)
    counters = {at: Counters.of(map(int, numbers)) for *numbers, at in fetch(conn, sums)}
    return {at: counters.get(at, Counters()) for at in starts}


def read_totals(
    conn: Connection,
    db: SqlContext,
    period: Period,
    queue: str | None = None,
    job: str | None = None,
    *,
    bins: bool = False,
    limit: int | None = None,
) -> list[Totals]:
    """Return the sums of a period, for each queue and job that had an attempt. Percentiles need the `bins`.

    `limit` keeps those with the most failures, and then the most successes.
    """
    c = schema.history.c
    sums = _sums(_starts(conn, db, period), period.width, queue, job, bins=bins)
    # Grouping by the hash is much faster than by the long names.
    groups = sums.add_columns(func.max(c.id).label("id")).group_by(c.id % IDS_PER_BUCKET).subquery()
    named = select(c.queue, c.job, groups).join_from(groups, schema.history, c.id == groups.c.id)
    rows = fetch(conn, named.order_by(groups.c.failed.desc(), groups.c.succeeded.desc(), groups.c.id).limit(limit))
    return sorted(Totals(row.queue, row.job, Counters.of(map(int, row[2:-1]))) for row in rows)


def attempts_by_job(conn: Connection, db: SqlContext, period: Period) -> dict[str, Counters]:
    """Return the sums of a period over all queues, for each job or subscription that had an attempt."""
    job = schema.history.c.job
    sums = _sums(_starts(conn, db, period), period.width, None, None, bins=False)
    return {name: Counters.of(map(int, numbers)) for *numbers, name in fetch(conn, sums.add_columns(job).group_by(job))}


def _starts(conn: Connection, db: SqlContext, period: Period) -> list[datetime]:
    last = bucket_start(database_now(conn, db), period.width)
    return [last - n * period.width for n in reversed(range(period.buckets))]


def _sums(
    starts: list[datetime], width: timedelta, queue: str | None, job: str | None, *, bins: bool
) -> Select[*tuple[Any, ...]]:
    c = schema.history.c
    columns = COLUMNS if bins else _TOTALS
    names = [column == value for column, value in ((c.queue, queue), (c.job, job)) if value is not None]
    return select(*(func.sum(c[name]).label(name) for name in columns)).where(
        c.id >= _first_id(starts[0], width), c.id < _first_id(starts[-1] + width, width), *names, _readable(columns)
    )


def _readable(columns: Sequence[str]) -> ColumnElement[Any]:
    return literal_column(f"({' AND '.join(f'{name} BETWEEN 0 AND {MAX_COUNTER}' for name in columns)})")


def _check_counters(row: Any) -> None:
    for name in COLUMNS:
        check_int(getattr(row, name), what="a counter", low=0, high=MAX_COUNTER)


# The rows are wide, so the database returns only the suspect ones.
_NEWEST = select(schema.history).order_by(schema.history.c.id.desc()).limit(MAX_CHECKED).subquery()
ROW_FORMAT = RowFormat(
    schema.history.c.id, _check_counters, select(_NEWEST).where(~_readable(COLUMNS)).order_by(_NEWEST.c.id.desc())
)
