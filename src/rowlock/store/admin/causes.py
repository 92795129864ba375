"""Count jobs by their last error, as exactly as it is stored. Filters select by the same expressions."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from sqlalchemy.engine import Connection

from rowlock.model.admin.job_filter import JobFilter
from rowlock.model.attempts.settlement import ErrorCategory
from rowlock.model.helpers.batched import batched
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str, one_of, uncached

MAX_LISTED = 10
"""How many causes a preview lists. It counts the others."""
LOCATED = (ErrorCategory.FAILED, ErrorCategory.TIMED_OUT, ErrorCategory.RETRIED)
"""The categories of errors that have a location in the code."""
MESSAGE = "coalesce(nullif(replace(replace(error_summary, '\r', ''), '\n', ' '), ''), 'None')"
"""The SQL for a job's last message, on one line, because browsers change the line breaks in a form's fields."""
LOCATION = f"""coalesce(CASE WHEN error_category {one_of(LOCATED)} THEN (
SELECT a.error_location FROM rowlock_attempt a WHERE a.job_id = rowlock_job.id AND a.error_location IS NOT NULL
 ORDER BY a.id DESC LIMIT 1) END, 'None')"""
"""The SQL for `JobRecord.error_location`."""
_CHUNK = 1_000


@dataclass(frozen=True, slots=True)
class Cause:
    """The last error that some jobs have in common. Its parts are None if the jobs have none."""

    category: str | None
    """The kind of failure, an `ErrorCategory`."""
    error_class: str | None
    """The exception's class."""
    message: str | None
    """The jobs' `error_summary`, on one line."""
    location: str | None
    """The jobs' `error_location`."""
    count: int
    """The number of jobs."""

    @property
    def filter(self) -> JobFilter:
        """The filters that select only this cause. Add them to those that have found it."""
        return {
            "category": self.category or "None",
            "error_class": self.error_class or "None",
            "message": self.message or "None",
            "location": self.location or "None",
        }


def causes_of(conn: Connection, db: SqlContext, ids: Sequence[int]) -> tuple[Cause, ...]:
    """Return the causes of these jobs, the most frequent first."""
    causes: list[Cause] = []
    for part in batched(ids, _CHUNK):
        jobs = db.dialect.select_jobs(f"error_category, error_class, {MESSAGE} AS message, {LOCATION} AS place", part)
        statement = f"SELECT error_category, error_class, message, place, COUNT(*) FROM ({jobs}) AS chosen"
        for *error, count in conn.execute(uncached(f"{statement} GROUP BY 1, 2, 3, 4")):
            category, error_class, message, location = (None if each == "None" else as_str(each) for each in error)
            causes.append(Cause(category, error_class, message, location, count))
    return sum_causes(causes)


def sum_causes(causes: Iterable[Cause]) -> tuple[Cause, ...]:
    """Add up the equal causes, and return them with the most frequent first."""
    counts = Counter[Cause]()
    for cause in causes:
        counts[replace(cause, count=0)] += cause.count
    return tuple(replace(cause, count=count) for cause, count in counts.most_common())


def causes_to_list(causes: Sequence[Cause]) -> tuple[Sequence[Cause], int]:
    """Return the causes that a preview lists, and how many jobs have others. It lists none if no job has failed."""
    if all(each.category in {None, ErrorCategory.CANCELLED} and not each.error_class for each in causes):
        return (), 0
    return causes[:MAX_LISTED], sum(each.count for each in causes[MAX_LISTED:])
