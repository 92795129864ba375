"""Start a job's next run, for `ctx.continue_as_new` or an operator's restart.

To continue as new, the next run's arguments travel with the settlement, whose transaction starts that run.
So a crash or a cancel leaves either the old run with all its steps, or the new run.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.errors import RowlockError, StepError
from rowlock.features.steps import notes, sql
from rowlock.features.steps.rows import PUBLISHED, START, StepStatus
from rowlock.model.helpers.batched import batched
from rowlock.model.jobs.job import Job
from rowlock.store import schema
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs import transitions
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached
from rowlock.store.types.claims import Claimed


class NextRun(NamedTuple):
    """The run that a job continues with."""

    number: int
    columns: dict[str, str | int | None]
    """The new values in the job's row."""


def next_run(job: Job[Any, Any], record: Claimed, args: Any, kwargs: Any) -> NextRun:
    """Return the run with these arguments. Raises `StepError` if they don't fit."""
    try:
        call = job.prepare(*args, **kwargs)
    except RowlockError as error:
        raise StepError(f"The job can't continue as new with these arguments: {error}") from None
    if call._placeholder is not None:
        raise StepError(
            f"The job can't continue as new, because {job._definition.parameters.late!r} is missing. Pass it, too."
        )
    request = call._request
    columns: dict[str, str | int | None] = {
        "payload": request.payload,
        "fingerprint": request.fingerprint,
        "max_attempts": request.max_attempts,
        "timeout_ms": max(record.timeout_ms, request.timeout_ms),  # the enqueue may have asked for a longer one
    }
    definition = job._definition
    # Follow the arguments, but otherwise keep a lock that the enqueue has named.
    if definition.lock_template or job.limit:
        payload = definition.parameters.encode(definition.decode(record.fingerprint, record.payload))
        lock, limit = definition.limits_of(payload, job.limit)
        columns |= {} if request.lock == lock else {"lock_name": request.lock}
        columns |= {} if request.limit == limit else {"limit_name": request.limit}
    return NextRun(record.run_number + 1, columns)


_s = schema.step.c
_DELETE_STEPS = text(
    f"DELETE FROM rowlock_step WHERE job_id = :id AND (kind <> '{PUBLISHED}' OR {notes.IS_NOTE_SQL})"
    f" AND status <> '{StepStatus.OUTSTANDING}'"
)
# Keep the unread signals, and the `dedupe` of those that the ending run has taken.
_SPENT_SIGNALS = text(f"""
SELECT s.id FROM rowlock_signal s
 WHERE s.job_id = :id AND NOT ({sql.UNREAD}) AND (s.status <> 'taken' OR s.dedupe IS NULL OR s.run_number < :ended)""")


def start(conn: Connection, db: SqlContext, id: int, run: NextRun) -> None:
    """Start a job's next run, in the transaction that has settled the last attempt of the previous one."""
    transitions.CONTINUE_AS_NEW.apply(conn, db, [id], **run.columns)
    # The wait key says whether a claim checks the lock and the limit. It needs its own statement to see the new ones.
    if "lock_name" in run.columns or "limit_name" in run.columns:
        transitions.REJOIN.apply(conn, db, [id])
    conn.execute(_DELETE_STEPS, {"id": id})
    _carry_compensations(conn, id)
    now = db.dialect.callers_now(db)
    ended = f"UPDATE rowlock_attempt SET run_ended_at = {now} WHERE job_id = :id AND run_ended_at IS NULL"
    conn.execute(text(ended), {"id": id} | db.now_params())
    spent = conn.execute(_SPENT_SIGNALS, {"id": id, "ended": run.number - 1}).scalars().all()
    for part in batched(spent, db.dialect.max_batch):
        db.dialect.delete_by_id(conn, schema.signal.name, part)


def _carry_compensations(conn: Connection, id: int) -> None:
    """Give the outstanding compensations numbers up to 0, in their order."""
    kept = (_s.job_id == id, _s.status == StepStatus.OUTSTANDING.value)
    for older, row in enumerate(fetch(conn, select(_s.name, _s.number).where(*kept).order_by(_s.number.desc()))):
        if row.number != -older:
            conn.execute(schema.step.update().where(*kept, _s.name == row.name).values(number=-older))


def restart(conn: Connection, db: SqlContext, ids: Sequence[int]) -> None:
    """Delete the steps and signals of these replayed jobs. Those that had any begin their next run now."""
    these = f"id {db.dialect.in_ids(ids)}"
    # The note that a step has started doesn't count. A crash can lose it, so the idempotency key would depend on luck.
    is_saved = f"kind <> '{START}' AND NOT {notes.IS_NOTE_SQL}"
    has_steps = f"id IN (SELECT job_id FROM rowlock_step WHERE job_{these} AND {is_saved})"
    begun = f"SELECT id FROM rowlock_job WHERE {these} AND (compensation IS NOT NULL OR {has_steps})"
    transitions.START_OVER.apply(conn, db, [row.id for row in fetch(conn, uncached(begun))])
    sql.delete_of(conn, db, ids)
