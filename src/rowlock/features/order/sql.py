"""The statements that find and release parked jobs whose turn has come."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import OUT_OF_TURN
from rowlock.store.jobs import ordering
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import cached_text

PAGE = 500
START = ""
"""The `after` of the first page. It sorts before every lock."""

type LockName = str | bytes
"""A lock as the index has it."""


class ReleasedPage(NamedTuple):
    """The result of one `release_first_jobs`."""

    queues: set[str]
    """The queues of the released jobs."""
    after: LockName
    """Where the next page begins. After the last page, that is `START`."""


def any_ordered(db: SqlContext) -> str:
    """Return a probe's query that selects the current time if an ordered job is unfinished."""
    return f"SELECT {db.dialect.scan_now(db)} {ordering.ordered_jobs(db)} LIMIT 1"


def release_behind(conn: Connection, db: SqlContext, ended: Sequence[int]) -> set[str]:
    """Release the two oldest jobs of these jobs' ordered locks. Return the queues of those that were parked."""
    first = ordering.ids_at_position(conn, db, ended)
    if not first:
        return set()
    # The oldest may be running. Then its claim has released the job that has now ended, and not the one behind that.
    second = ordering.ids_at_position(conn, db, first.keys(), position=2)
    with db.transaction(conn):
        return ordering.release(conn, db, {*first.values(), *second.values()})


def release_first_jobs(conn: Connection, db: SqlContext, after: LockName) -> ReleasedPage:
    """Release each lock's oldest job if it is parked, in one page of the jobs whose locks sort `after` this one.

    The next page begins with the next lock. So a lock costs at most one page, however many jobs wait for it.
    """
    lock = f"o.{db.dialect.ordered_index.lock}"
    statement = f"SELECT o.id, {lock} AS name, o.wait_key {ordering.ordered_jobs(db, f'{lock} > :after')} LIMIT {PAGE}"
    rows = fetch(conn, cached_text(statement), {"after": after})
    first_by_lock: dict[LockName, Any] = {}
    for row in rows:
        first_by_lock.setdefault(row.name, row)

    queues = set[str]()
    if parked := [row.id for row in first_by_lock.values() if row.wait_key == OUT_OF_TURN]:
        with db.transaction(conn):
            queues = ordering.release(conn, db, parked)
    return ReleasedPage(queues, rows[-1].name if len(rows) == PAGE else START)
