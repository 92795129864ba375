"""The statements that cancel expired jobs."""

from __future__ import annotations

import math
from datetime import datetime
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.settlement import ErrorCategory, State
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs import transitions
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.types import HOLD_IS_KNOWN, MovedJob, uncached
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
    cancelled = _cancel(conn, db, ids, now) if ids else []
    waits = ((row.expires_at - now).total_seconds() for row in rows if row.expires_at > now)
    return ExpiredPage(cancelled, len(ids) - len(cancelled), next(waits, 0.0 if len(rows) == PAGE else math.inf))


def _cancel(conn: Connection, db: SqlContext, ids: list[int], now: datetime) -> list[MovedJob]:
    dialect, params = db.dialect, {"now": db.dialect.to_db(now)}
    # Check again while locking: a job may have been claimed, or been given a later expiry time.
    jobs = dialect.select_jobs("id, job, queue, attempt", ids, "pending")
    lock = f"{jobs} AND expires_at <= :now AND {HOLD_IS_KNOWN} {dialect.skip_locked()}"
    with db.transaction(conn):
        rows = fetch(conn, uncached(lock), params)
        transitions.EXPIRE.apply(conn, db, [row.id for row in rows])
    return [MovedJob(row.id, row.job, row.queue, row.attempt, State.CANCELLED, ErrorCategory.EXPIRED) for row in rows]
