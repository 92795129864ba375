"""Cancel the jobs that are still pending at their `expires_at`, which is also the deadline of a workflow.

`ctx.cancel_after` stores a deadline there, because a job needs no expiry once it has begun its steps. So no claim takes
an overdue job, and the expirer finds it. A running job checks its deadline before each step. If that has passed, it
snoozes, so that the expirer finds it, too.

A bug must not start compensations. So a deadline never ends a job that is dead or blocked, or that waits for such a
descendant. An operator's replay starts the deadline anew.
"""

import math
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.model.helpers.batched import batched
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import HOLD_IS_KNOWN
from rowlock.store.jobs import sagas, transitions
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.sql_text import uncached
from rowlock.store.types.leases import MovedJob
from rowlock.store.utc_datetime import Instant

PAGE = 200


class ExpiredPage(NamedTuple):
    """The result of one `cancel_expired`."""

    cancelled: list[MovedJob]
    locked: int
    """The number of jobs that were skipped, because another transaction was changing them."""
    wait_s: float
    """The seconds until the next job expires: 0 after a full page, infinite if there is none."""


def next_expiry(db: SqlContext) -> str:
    """Return the query for the earliest expiry time of a pending job."""
    table = f"rowlock_job {db.dialect.force_index('rowlock_job_expiry')}"
    return f"SELECT expires_at FROM {table} WHERE {db.dialect.by_expiry()} LIMIT 1"


def cancel_expired(conn: Connection, db: SqlContext, offset: int = 0) -> ExpiredPage:
    """Cancel one page of expired pending jobs, after skipping the `offset` earliest. This waits for no row lock."""
    earliest = f"""
SELECT id, expires_at FROM rowlock_job {db.dialect.force_index("rowlock_job_expiry")}
 WHERE {db.dialect.by_expiry()} LIMIT {PAGE} OFFSET {offset}"""
    rows = fetch(conn, text(earliest).columns(expires_at=Instant))
    if not rows:
        return ExpiredPage([], 0, math.inf)
    now = database_now(conn, db)
    ids = [row.id for row in rows if row.expires_at <= now]
    cancelled, skipped = _cancel(conn, db, ids, now) if ids else ([], 0)
    waits = ((row.expires_at - now).total_seconds() for row in rows if row.expires_at > now)
    return ExpiredPage(cancelled, skipped, next(waits, 0.0 if len(rows) == PAGE else math.inf))


def _cancel(conn: Connection, db: SqlContext, ids: list[int], now: datetime) -> tuple[list[MovedJob], int]:
    """Return the jobs that are now cancelled, and how many were skipped."""
    dialect = db.dialect
    params = {"now": db.dialect.to_db(now)}
    # Check again while locking: a job may have been claimed, or been given a later expiry time.
    jobs = dialect.select_jobs(
        "id, job, queue, attempt, state, compensation, checkpoint_at IS NOT NULL AS has_steps", ids, "pending"
    )
    lock = f"{jobs} AND expires_at <= :now AND {HOLD_IS_KNOWN} {dialect.skip_locked()}"
    with db.transaction(conn):
        rows = fetch(conn, uncached(lock), params)
        expired = [row for row in rows if not row.has_steps]
        transitions.EXPIRE.apply(conn, db, [row.id for row in expired])
        missed = _enforce_deadlines(conn, db, [row for row in rows if row.has_steps], now)
    cancelled = [MovedJob.of(row, State.CANCELLED, ErrorCategory.EXPIRED) for row in expired]
    cancelled += [MovedJob.of(row, State.CANCELLED, ErrorCategory.MISSED_DEADLINE) for row in missed]
    return cancelled, len(ids) - len(rows)


# --- a workflow's deadline --------------------------------------------------------------------------------------


POSTPONEMENT = timedelta(days=1)
"""When to check a deadline again, if the job waits for a dead or blocked descendant."""


def is_overdue(conn: Connection, db: SqlContext, id: int) -> bool:
    """Return whether a job's deadline has passed, by the database's clock."""
    statement = f"SELECT 1 FROM rowlock_job WHERE id = :id AND expires_at <= {db.dialect.scan_now(db)}"
    return bool(fetch(conn, text(statement), {"id": id} | db.now_params()))


def _enforce_deadlines(conn: Connection, db: SqlContext, overdue: Collection[Any], now: datetime) -> list[Any]:
    """Apply the deadlines of these locked, pending jobs. Return the cancelled ones. A saga compensates first."""
    held_up = sagas.held_up_by_descendant(conn, db, [job.id for job in overdue])
    transitions.POSTPONE_DEADLINE.apply(conn, db, held_up, expires_at=now + POSTPONEMENT)

    missed = [job for job in overdue if job.id not in held_up]
    compensating = [job for job in missed if transitions.MISS_SAGA_DEADLINE.allows(job)]
    cancelled = [job for job in missed if transitions.MISS_DEADLINE.allows(job)]
    transitions.MISS_SAGA_DEADLINE.apply(conn, db, [job.id for job in compensating])
    transitions.MISS_DEADLINE.apply(conn, db, [job.id for job in cancelled])
    return cancelled


def reset_deadlines(conn: Connection, db: SqlContext, replayed: Collection[int]) -> None:
    """Start the deadlines of these jobs anew, and those of their ancestors.

    This waits for a locked ancestor that has a deadline. Skipping it could undo the workflow right after its repair.
    """
    for part in batched(sorted(sagas.with_ancestors(conn, db, replayed)), db.dialect.max_batch):
        timed = f"{db.dialect.select_jobs('id', part, State.PENDING)} AND {transitions.HAS_DEADLINE}"
        transitions.RESET_DEADLINE.apply(conn, db, [row.id for row in fetch(conn, uncached(timed))])
