"""Find the jobs whose replay may repeat a part of their work.

Such a job was interrupted itself, or its replay also replays an interrupted child, at any depth.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.errors import HandlerKilled
from rowlock.model.attempts.settlement import ErrorCategory
from rowlock.model.helpers.batched import batched
from rowlock.model.helpers.validation import pluralize
from rowlock.model.messages.error_text import class_path
from rowlock.store.admin.relatives import CHUNK, REPLAYS_CHILDREN, is_unresolved
from rowlock.store.dialects.base import fetch
from rowlock.store.failed_attempts import LOST
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached

type DeadErrors = Collection[tuple[str | None, str | None]] | None
"""The category and the error class of each group of dead jobs, or None if they aren't all known."""
_CRASHED = ErrorCategory.ATTEMPTS_EXHAUSTED
_KILLED = class_path(HandlerKilled)


def interruptions(job: str, errors: DeadErrors) -> list[str]:
    """Return a condition for each way in which dead jobs with these errors can have been interrupted.

    The conditions exclude each other. With an OR between them, PostgreSQL would read the row of every dead job.
    """
    ways: list[str] = []
    if errors is None or any(category == _CRASHED for category, _ in errors):
        ways.append(f"{job}.error_category = '{_CRASHED}'")
    if errors is None or any(error_class == _KILLED for _, error_class in errors):
        ways.append(f"{job}.error_class = '{_KILLED}' AND coalesce({job}.error_category, '') <> '{_CRASHED}'")
    return [f"{job}.state = 'dead' AND {way} AND {_was_interrupted(job)}" for way in ways]


def _was_interrupted(job: str) -> str:
    """Return the SQL condition that the job with this table name or alias was cut off in its work.

    Either it must not start twice, and a shutdown, an outage or a crash has ended it. Or it was cancelled during an
    attempt, after its only attempt had begun, or after the replay of such a job, before it could start again.
    """
    was_hit = f"({job}.error_category = '{_CRASHED}' OR {job}.error_class = '{_KILLED}')"
    # A Celery task that must not start twice is given up before it has used its `SPARE_ATTEMPTS`.
    must_start_once = f"({job}.max_attempts = 1 OR {job}.attempt < {job}.max_attempts)"
    last_outcome = f"(SELECT a.outcome FROM rowlock_attempt a WHERE a.job_id = {job}.id ORDER BY a.id DESC LIMIT 1)"
    had_begun = f"{job}.attempt > 0 AND ({job}.max_attempts = 1 OR {last_outcome} IN ('cancelled', '{LOST}'))"
    # A replay resets the job's attempts, but `claimed_at` stays until the next claim.
    was_replayed = (
        f"EXISTS (SELECT 1 FROM rowlock_attempt a WHERE a.job_id = {job}.id AND a.started_at = {job}.claimed_at"
        f" AND a.attempt > {job}.attempt AND (a.outcome IN ('cancelled', '{LOST}') OR a.error_class = '{_KILLED}'))"
    )
    return (
        f"({is_unresolved(job)} AND (({job}.state = 'dead' AND {was_hit} AND {must_start_once})"
        f" OR ({job}.state = 'cancelled' AND ({had_begun} OR {was_replayed}))))"
    )


_FAMILIES = f"""
rowlock_step s JOIN rowlock_job parent ON parent.id = s.job_id JOIN rowlock_batch_job m ON m.batch_id = s.batch_id
  JOIN rowlock_job child ON child.id = m.job_id
 WHERE {REPLAYS_CHILDREN} AND {is_unresolved("parent")} AND {is_unresolved("child")}"""


def warning(count: int) -> str:
    """Return the sentence for a number of such jobs."""
    return f"{pluralize(count, 'job')} may be half done, so check what a replay repeats."


def is_interrupted(conn: Connection, db: SqlContext, id: int) -> bool:
    """Return whether this job was interrupted itself, and not only a child of it."""
    return bool(fetch(conn, uncached(_interrupted_jobs(db, [id]))))


def _interrupted_jobs(db: SqlContext, ids: Sequence[int]) -> str:
    columns = "id, state, compensation, error_category, error_class, attempt, max_attempts, claimed_at"
    jobs = db.dialect.select_jobs(columns, ids)
    return f"SELECT id, 0 FROM ({jobs}) AS own WHERE {_was_interrupted('own')}"


def among(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return those of these jobs that may be half done."""
    half_done: set[int] = set()
    parents: dict[int, set[int]] = {}
    level = set(ids)
    seen = set(ids)  # with keys, a child can be its own ancestor
    while level:
        for id, child in _look_down(conn, db, level):
            if child:
                parents.setdefault(child, set()).add(id)
            else:
                half_done.add(id)
        level = parents.keys() - seen
        seen |= level
    level = half_done
    while level := {parent for id in level for parent in parents.get(id, ())} - half_done:
        half_done |= level
    return half_done.intersection(ids)


def _look_down(conn: Connection, db: SqlContext, ids: Collection[int]) -> Iterable[Any]:
    """Yield `(id, 0)` if a job or its child was interrupted, and `(id, child)` for a child with failed children."""
    is_parent = f"EXISTS (SELECT 1 FROM rowlock_step s WHERE s.job_id = child.id AND {REPLAYS_CHILDREN})"
    for part in batched(sorted(ids), CHUNK):
        these = db.dialect.in_ids(part)
        statement = f"""
{_interrupted_jobs(db, part)}
UNION
SELECT s.job_id, CASE WHEN {_was_interrupted("child")} THEN 0 ELSE child.id END FROM {_FAMILIES}
   AND s.job_id {these} AND ({_was_interrupted("child")} OR {is_parent})"""
        yield from fetch(conn, uncached(statement))


def ancestors(conn: Connection, db: SqlContext, errors: DeadErrors) -> list[Any]:
    """Return all jobs that may be half done only because of a child, with their state, name and error.

    This starts at the interrupted jobs, because they are few, and failed parents can be many.
    """
    columns = "parent.id, parent.state, parent.job, parent.error_category, parent.error_class"
    not_itself = f"CASE WHEN {_was_interrupted('parent')} THEN 1 ELSE 0 END = 0"
    found: dict[int, Any] = {}
    conditions = [f"child.state = 'cancelled' AND {_was_interrupted('child')}", *interruptions("child", errors)]
    while conditions:
        statement = f"SELECT DISTINCT {columns} FROM {_FAMILIES} AND {not_itself} AND {conditions.pop()}"
        new = {row.id: row for row in fetch(conn, uncached(statement)) if row.id not in found}
        found |= new
        conditions += [f"m.job_id {db.dialect.in_ids(part)}" for part in batched(sorted(new), CHUNK)]
    return list(found.values())
