"""Count the unfinished workflows at each step."""

from datetime import datetime
from typing import NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import State
from rowlock.store.admin.by_state import IS_WAIT, LATEST_STEP, WAS_TRIED
from rowlock.store.admin.counts import jobs_in_state_sql
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str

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
    in_workflow: int
    """The jobs of this name at all positions, also at those that aren't returned."""


def count_positions(conn: Connection, db: SqlContext, limit: int) -> list[PositionCount]:
    """Count each job at its wait, or else at its latest step. A position can come more than once.

    Each job can have step names of its own. So return only `limit` positions for a job name: the failed ones, then the
    compensating ones, then the largest. Return `limit` + 1 job names: those with failed jobs, then the largest.
    """
    if not fetch(conn, text("SELECT job_id FROM rowlock_step LIMIT 1")):
        return []
    groups = " UNION ALL ".join(
        f"""
SELECT job, phase, saga, step, max(wait_kind) AS wait_kind, count(*) AS jobs, min(id) AS id, min(created_at) AS oldest
  FROM ({_positions(db, state)}) p WHERE saga NOT IN ('done', 'dropped') GROUP BY job, phase, saga, step"""
        for state in _UNFINISHED
    )
    statement = f"""
SELECT job, phase, saga, step, wait_kind, jobs, id, oldest, in_workflow FROM (
  SELECT ranked.*, dense_rank() OVER (ORDER BY has_failed DESC, in_workflow DESC, job) AS workflow FROM (
    SELECT g.*, sum(jobs) OVER (PARTITION BY job) AS in_workflow,
           max(CASE WHEN phase IN ('dead', 'blocked') THEN 1 ELSE 0 END) OVER (PARTITION BY job) AS has_failed,
           row_number() OVER (
             PARTITION BY job ORDER BY phase IN ('dead', 'blocked') DESC, saga = 'running' DESC, jobs DESC, id) AS place
      FROM ({groups}) g) ranked
   WHERE place <= {limit:d}) kept
 WHERE workflow <= {limit + 1:d}"""
    now = db.clock.host_now()  # stands in for an unreadable time
    from_db = db.dialect.from_db
    return [
        PositionCount(Position(*map(as_str, position)), as_str(wait), count, id, from_db(oldest) or now, int(total))
        for *position, wait, count, id, oldest, total in fetch(conn, text(statement), db.now_params())
    ]


def _positions(db: SqlContext, state: State) -> str:
    """Return a query for the positions of the jobs in this state that have steps."""
    # Most jobs wait, and the join finds their steps. Only the others need their steps sorted.
    return f"""
SELECT id, job, created_at, coalesce(compensation, 'None') AS saga,
       coalesce(w.name, {LATEST_STEP}) AS step, w.kind AS wait_kind,
       CASE WHEN state <> 'pending' THEN state WHEN run_at IS NULL THEN 'waiting'
            WHEN run_at <= {db.dialect.scan_now(db)} THEN 'due' WHEN {WAS_TRIED} THEN 'retrying'
            WHEN w.job_id IS NULL THEN 'scheduled' ELSE 'waiting' END AS phase
  FROM (SELECT * FROM {jobs_in_state_sql(db, state)} AND claimed_at IS NOT NULL) j
  LEFT JOIN rowlock_step w ON w.job_id = id AND {IS_WAIT}
 WHERE coalesce(w.job_id, (SELECT s.job_id FROM rowlock_step s WHERE s.job_id = id LIMIT 1)) IS NOT NULL"""
