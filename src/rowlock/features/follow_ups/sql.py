"""The statements that read and delete follow-ups. `store/jobs/follow_ups.py` inserts them."""

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.store import schema
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached

PAGE = 200


class FollowUp(NamedTuple):
    """A row of `rowlock_follow_up`."""

    id: int
    job_id: int


def any_follow_up(db: SqlContext) -> str:
    """Return a probe's query that selects the current time if a follow-up exists."""
    return f"SELECT {db.dialect.scan_now(db)} FROM rowlock_follow_up ORDER BY id LIMIT 1"


def next_page(conn: Connection, _db: SqlContext, before: int) -> list[FollowUp]:
    """Return the newest follow-ups below the id `before`."""
    statement = f"SELECT id, job_id FROM rowlock_follow_up WHERE id < :before ORDER BY id DESC LIMIT {PAGE}"
    return [FollowUp(row.id, row.job_id) for row in fetch(conn, text(statement), {"before": before})]


def delete(conn: Connection, db: SqlContext, ids: Sequence[int]) -> int:
    """Delete these follow-ups, except those that another worker is deleting. Return how many."""
    lock = f"SELECT id FROM rowlock_follow_up WHERE id {db.dialect.in_ids(ids)} {db.dialect.skip_locked()}"
    with db.transaction(conn):
        locked = [row.id for row in fetch(conn, uncached(lock))]
        if locked:
            db.dialect.delete_by_id(conn, schema.follow_up.name, locked)
    return len(locked)
