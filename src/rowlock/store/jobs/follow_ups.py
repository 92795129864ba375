"""Record that a job's end leaves work for a worker, such as cancelling its children or ending its batch.

A worker knows which jobs it has settled. But any process can cancel or purge a job, and can crash right afterwards.
So the same transaction inserts a row into `rowlock_follow_up`, which `features/follow_ups/` handles and deletes.

A follow-up only says which job to check. So a needless or repeated one is harmless. Each is a new row, so that a caller
waits for no other transaction, and no worker deletes one that it hasn't handled.
"""

from collections.abc import Collection

from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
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
