"""Find the batches whose callbacks won't be enqueued without a person."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.features.batches.sql import NOT_ENDED
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.validation import pluralize
from rowlock.store.admin.counts import jobs_in_state_sql
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.sql_text import as_str, one_of

MAX_CHECKED = 1_000
"""The number of open batches, and of blocked jobs, that are checked."""
GRACE = timedelta(minutes=1)
"""How long after its last job a batch may still be open, before that is reported."""


def batch_problems(conn: Connection, db: SqlContext) -> Iterator[Problem]:
    """Report the batches with a callback that wait for a blocked job, or that no worker ends."""
    oldest = f"""
SELECT id, job, waits_for_id, created_at FROM rowlock_batch {db.dialect.force_index("rowlock_batch_ended_at")}
 WHERE ended_at IS NULL AND parent_id IS NULL ORDER BY id"""
    if not fetch(conn, text(f"{oldest} LIMIT 1")):
        return
    blocked = f"""
SELECT b.id, b.job FROM (SELECT id FROM {jobs_in_state_sql(db, State.BLOCKED)} LIMIT {MAX_CHECKED}) j
  JOIN rowlock_batch_job m ON m.job_id = j.id JOIN rowlock_batch b ON b.id = m.batch_id
 WHERE b.ended_at IS NULL AND b.parent_id IS NULL GROUP BY b.id, b.job ORDER BY b.id"""
    if batches := fetch(conn, text(blocked)):
        advice = (
            "Deploy code that can run the blocked job and replay it, or purge the job. The batch can then end and "
            "enqueue its callback."
        )
        yield _problem(db, batches, "because of a blocked job", advice)
    # Workers move `waits_for_id` on within seconds, so the members are read only if none has done that.
    finished = f"""
SELECT b.id, b.job FROM ({oldest} LIMIT {MAX_CHECKED}) b LEFT JOIN rowlock_job w ON w.id = b.waits_for_id
 WHERE CASE WHEN w.state {one_of(NOT_ENDED)} OR coalesce(w.finished_at, b.created_at) > :before THEN 0
            WHEN EXISTS (SELECT 1 FROM rowlock_batch_job m JOIN rowlock_job j ON j.id = m.job_id
                          WHERE m.batch_id = b.id AND j.state {one_of(NOT_ENDED)}) THEN 0 ELSE 1 END = 1
 ORDER BY b.id"""
    if batches := fetch(conn, text(finished), {"before": db.dialect.to_db(database_now(conn, db) - GRACE)}):
        advice = "Start a worker to enqueue the callback. If one is already running, check its log."
        yield _problem(db, batches, "although all jobs have ended", advice)


def _problem(db: SqlContext, batches: Sequence[Any], why: str, advice: str) -> Problem:
    first = batches[0].id
    callback = as_str(batches[0].job)
    others = f" and {pluralize(len(batches) - 1, 'other')} are" if len(batches) > 1 else " is"
    command = ("batches", "show", str(first), *db.database_option)
    summary = f"Batch {first} (callback {callback}){others} still open {why}"
    return Problem(ProblemKind.STUCK_BATCH, summary, advice, command, count=len(batches), job=callback)
