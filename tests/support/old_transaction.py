"""An old transaction on PostgreSQL, and the dead index entries that pile up beside it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import psycopg

from rowlock.store.jobs.bookmarks import MIN_DEAD_ENTRIES


@contextmanager
def old_transaction(url: str) -> Iterator[None]:
    """Keep a snapshot open during the block."""
    with closing(psycopg.connect(url, autocommit=True)) as conn:
        conn.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        yield
        conn.execute("ROLLBACK")


def pass_jobs(url: str, count: int = MIN_DEAD_ENTRIES, *, priority: int = 100, table: str = "rowlock_job") -> None:
    """Leave the row versions of plain jobs that were due ten minutes ago, and have run."""
    with psycopg.connect(url) as conn:
        conn.execute(f"""
INSERT INTO {table} (job, fingerprint, payload, max_attempts, timeout_ms, priority, run_at)
SELECT 'past', 'past', '{{}}', 1, 1000, {priority}, now() - interval '10 min' FROM generate_series(1, {count});
UPDATE {table} SET state = 'running', attempt = 1, token = 'past', claimed_at = now(), lease_expires_at = now()
 WHERE job = 'past' AND state = 'pending';
UPDATE {table} SET state = 'succeeded', lease_expires_at = NULL, finished_at = now()
 WHERE job = 'past' AND state = 'running'""")
