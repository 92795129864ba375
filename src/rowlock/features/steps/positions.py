"""Count the unfinished workflows at each step."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.settlement import State
from rowlock.store.admin.by_state import LATEST_STEP, WAITS, WAS_TRIED
from rowlock.store.admin.counts import table_of
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.types import as_str, one_of

_UNFINISHED = (State.PENDING, State.RUNNING, State.DEAD, State.BLOCKED)


class Position(NamedTuple):
    """Where jobs are, as the values of the filters that list them."""

    job: str
    state: str
    compensation: str
    step: str


class PositionCount(NamedTuple):
    """The jobs at one position."""

    position: Position
    wait: str | None
    """The kind of the step, if they wait in it."""
    jobs: int
    oldest_id: int
    oldest_at: datetime
    """When the oldest was enqueued."""


def count_positions(conn: Connection, db: SqlContext) -> list[PositionCount]:
    """Count each job at its wait, or else at its latest step. A position can come more than once."""
    if not fetch(conn, text("SELECT job_id FROM rowlock_step LIMIT 1")):
        return []

    def jobs(step: str, wait: str, later: str) -> str:
        return f"""
SELECT id, job, created_at, coalesce(compensation, 'None') AS saga, {step} AS step, {wait} AS wait_kind,
       CASE WHEN state <> 'pending' THEN state WHEN run_at IS NULL THEN 'waiting'
            WHEN run_at <= {db.dialect.scan_now(db)} THEN 'due' WHEN {WAS_TRIED} THEN 'retrying' ELSE '{later}'
       END AS phase"""

    # Most jobs wait, and one join finds their steps. Only the others need their steps sorted.
    waiting = f"""{jobs("s.name", "s.kind", "waiting")} FROM rowlock_step s JOIN rowlock_job ON id = s.job_id
 WHERE s.status = 'waiting' AND state {one_of(_UNFINISHED)}"""
    others = [
        f"""{jobs(LATEST_STEP, "NULL", "scheduled")} FROM {table_of(db, state)} AND claimed_at IS NOT NULL
   AND NOT EXISTS ({WAITS}) AND (SELECT s.job_id FROM rowlock_step s WHERE s.job_id = id LIMIT 1) IS NOT NULL"""
        for state in _UNFINISHED
    ]
    statement = " UNION ALL ".join(
        f"""
SELECT job, phase, saga, step, max(wait_kind) AS wait_kind, count(*) AS jobs, min(id) AS id, min(created_at) AS oldest
  FROM ({source}) j WHERE saga NOT IN ('done', 'dropped') GROUP BY job, phase, saga, step"""
        for source in (waiting, *others)
    )
    now = db.clock.host_now()  # in place of an unreadable time
    return [
        PositionCount(Position(*map(as_str, position)), as_str(wait), count, id, db.dialect.from_db(oldest) or now)
        for *position, wait, count, id, oldest in fetch(conn, text(statement), db.now_params())
    ]
