"""Record that a job's end leaves work for a worker, such as cancelling its children or ending its batch.

A worker knows which jobs it has settled. But any process can cancel or purge a job, and can crash right afterwards.
So the same transaction inserts a row into `rowlock_follow_up`, which a worker handles and deletes.

A follow-up only says which job to check. So a needless or repeated one is harmless. Each is a new row, so that a caller
waits for no other transaction, and no worker deletes one that it hasn't handled.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.store import schema
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached


def add_if_needed(conn: Connection, db: SqlContext, ended: Collection[int]) -> None:
    """Insert follow-ups for these jobs, except for plain ones that nothing can depend on."""
    # Through its key, a job can have a debounced successor, or be a member of any batch.
    has_key = f"{db.dialect.quoted('key')} IS NOT NULL"
    may_have_dependents = f"checkpoint_at IS NOT NULL OR batch_id IS NOT NULL OR ordered = 1 OR {has_key}"
    # This is no INSERT … SELECT, which on MySQL can lock other jobs of a small table.
    rows = fetch(conn, uncached(f"{db.dialect.select_jobs('id', sorted(ended))} AND ({may_have_dependents})"))
    add(conn, db, [row.id for row in rows])


def add(conn: Connection, db: SqlContext, job_ids: Collection[int]) -> None:
    """Insert a follow-up for each of these jobs. This also works on a caller's connection."""
    for part in batched(sorted(job_ids), db.dialect.max_batch):
        rows = ", ".join(f"({id:d})" for id in part)
        conn.execute(uncached(f"INSERT INTO rowlock_follow_up (job_id) VALUES {rows}"))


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
