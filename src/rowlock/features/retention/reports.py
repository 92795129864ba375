"""Data classes for retention: minimum windows, plans and reports."""

from dataclasses import dataclass
from datetime import datetime, timedelta

CREATED_AT = "created_at"
"""The column from which a retention counts the age of rows."""

JOB_RETENTION = timedelta(days=7)
"""Rowlock keeps succeeded and cancelled records at least this long after their creation."""
MIN_RETENTION_AFTER_END = timedelta(hours=1)
"""The minimum time that succeeded and cancelled jobs are kept after they end."""


@dataclass(frozen=True, slots=True)
class MinimumRetention:
    """The minimum retention that some code needs for a table, with the reason."""

    at_least: timedelta
    who: str
    why: str
    remedy: str


@dataclass(frozen=True, slots=True)
class TableSweep:
    """The result of a sweep for one table."""

    database: str
    table: str
    swept: int = 0
    """The number of rows deleted or archived."""
    skipped: int = 0
    """The number of expired rows that were kept by a reference, a guard, a lock, a concurrent update or an error."""
    finished: bool = True
    """False if the sweep was cut short before the table's end. For a table that failed, see `SweepReport.errors`."""


@dataclass(frozen=True, slots=True)
class SweepReport:
    """The result of one sweep. It is false if no row was `swept`, whether or not it has `errors`."""

    swept: int = 0
    """The number of rows deleted or archived, across all tables."""
    skipped: int = 0
    """The number of expired rows that were kept, across all tables."""
    errors: tuple[str, ...] = ()
    """One sentence for each failure."""
    violations: tuple[str, ...] = ()
    """Warnings about rejected overrides, and about old rows that weren't moved to the telemetry database."""
    reclaimed: int = 0
    """Bytes by which an SQLite file shrank."""
    finished: bool = True
    """False if the sweep was cut short, and will continue soon. A finished one can have `skipped` and `errors`."""
    seconds: float = 0.0
    """How long the sweep took."""
    tables: tuple[TableSweep, ...] = ()
    """The result for each table."""

    def __bool__(self) -> bool:
        return self.swept > 0

    def _plus(self, other: SweepReport) -> SweepReport:
        """Return the sum of two reports: of two databases, or of two parts of a sweep."""
        return SweepReport(
            swept=self.swept + other.swept,
            skipped=self.skipped + other.skipped,
            errors=tuple(dict.fromkeys(self.errors + other.errors)),
            violations=tuple(dict.fromkeys(self.violations + other.violations)),
            reclaimed=self.reclaimed + other.reclaimed,
            finished=self.finished and other.finished,
            seconds=self.seconds + other.seconds,
            tables=self.tables + other.tables,
        )


@dataclass(frozen=True, slots=True)
class RetentionPlan:
    """A table's declared and effective retention."""

    database: str
    table: str
    kind: str
    """The lifecycle class: record, transient, telemetry, event or audit."""
    column: str | None
    """The column from which the age is counted; None if rows are kept forever."""
    declared: timedelta | None
    """The retention period that the lifecycle declares; None if rows are kept forever."""
    window: timedelta | None
    """The effective retention period: a valid override from the settings, or else the declared period."""
    at_least: timedelta | None
    """The highest minimum retention that `retention_floor` or `dedupe_for` requires."""
    who: str | None
    """The code that requires `at_least`."""
    archive: str | None
    """The table to which expired rows are moved; None without an archive."""
    violation: str | None
    """Why an override is rejected."""
    next_at: datetime | None
    """When the next sweep is due; None if it is due as soon as a worker runs."""
    due: int | None = None
    """How many rows would be deleted now (dry run)."""
    oldest_goes_at: datetime | None = None
    """When the next row will expire. Only set in a dry run."""
    error: str | None = None
    """Why the table can't be swept."""
    margin: timedelta = timedelta(0)
    """How much longer than `window` rows are kept, because the column's times may be off by a time zone."""
    referenced: int | None = None
    """How many expired rows stay for now, because other rows refer to them (dry run). `due` leaves them out."""
    kept_by: tuple[str, ...] = ()
    """The tables whose rows keep the rows that they refer to (dry run)."""
    cascades_to: tuple[str, ...] = ()
    """The tables in which deleting a row also deletes or changes rows (dry run)."""
