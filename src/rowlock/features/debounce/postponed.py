"""Report debounced jobs that a steady stream of calls keeps from running."""

from collections.abc import Iterator
from datetime import timedelta

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.features.debounce import sql
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.durations import humanize
from rowlock.store import schema
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.sql_text import as_str

MAX_CHECKED = 1_000
NEEDS_ATTENTION_AFTER = timedelta(days=1)


def problems(conn: Connection, db: SqlContext, max_wait: timedelta) -> Iterator[Problem]:
    """Report the jobs without `debounce_max` that later calls have postponed by more than `max_wait`."""
    call = schema.debounce.c
    job = schema.job.c
    now = database_now(conn, db)
    oldest = select(call.id, call.job_id).where(call.job_id.is_not(None)).order_by(call.job_id).limit(MAX_CHECKED)
    calls = oldest.subquery()
    waiting = select(calls.c.id, calls.c.job_id, job.job, job.state, job.created_at, job.run_at)
    waiting_rows = fetch(conn, waiting.join_from(calls, schema.job, job.id == calls.c.job_id))
    since = now - max_wait
    rows = {
        row.id: row
        for row in waiting_rows
        if row.state == State.PENDING and row.created_at < since and now < (row.run_at or now)
    }
    late = [
        (delay, rows[id])
        for id, each in sql.calls_of(conn, db, rows)
        if each.request.debounce_max_ms is None
        and (delay := rows[id].run_at - each.due_after(rows[id].created_at)) > max_wait
    ]
    if not late:
        return
    delay, row = max(late, key=lambda pair: pair[0])
    name = as_str(row.job)
    yield Problem(
        ProblemKind.POSTPONED_JOB,
        f"Debounced job {row.job_id} ({name}) has been postponed by {humanize(delay)}",
        "Each enqueue of its key postpones it again. Set debounce_max to limit that, or run the job now.",
        ("jobs", "explain", str(row.job_id), *db.database_option),
        needs_attention=delay > NEEDS_ATTENTION_AFTER,
        count=len({each.job_id for _, each in late}),
        job=name,
        job_id=row.job_id,
    )
