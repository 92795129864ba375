"""Decide whether a job may end. A job with outstanding compensations may not, so its end is deferred.

It then stays pending, and so keeps its key and its batch, but is never due. `features/steps/` runs its compensations,
and ends it. Settlement, rescue and cancel all ask here.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.errors import StepError
from rowlock.model.batched import batched
from rowlock.model.durations import MAX_DELAY
from rowlock.model.error_text import class_path
from rowlock.model.settlement import ErrorCategory
from rowlock.model.steps import Compensation
from rowlock.store import schema
from rowlock.store.db import SqlContext
from rowlock.store.dialects.base import fetch
from rowlock.store.types import UNPARK, uncached

MAY_NOT_END = f"compensation IN ('{Compensation.OUTSTANDING}', '{Compensation.RUNNING}')"
"""The condition for a job that a cancel or a failure must not end."""
IS_DEFERRED = f"coalesce(compensation, '') = '{Compensation.RUNNING}'"
"""The condition for a job whose end has been deferred. Nothing may make it due, because its handler must not run."""
IS_CLOSED = f"coalesce(compensation, '') IN ('{Compensation.DONE}', '{Compensation.DROPPED}')"
"""The condition for a job that only a restart can run again."""
FACTS = f"{MAY_NOT_END} AS may_not_end, {IS_DEFERRED} AS is_deferred, {IS_CLOSED} AS is_closed"
"""These conditions as columns of a SELECT."""
ON_SUCCESS = "compensation = NULL"
"""The SET clause of a success, which drops what is outstanding."""


def holds_up_parent(job: str) -> str:
    """Return the condition that the job with this alias is dead, but that its parent must wait for a person."""
    return f"""({job}.state = 'dead' AND CASE coalesce({job}.compensation, '')
  WHEN '{Compensation.RUNNING}' THEN 1 WHEN '{Compensation.DONE}' THEN 0 WHEN '{Compensation.DROPPED}' THEN 0
  ELSE CASE WHEN {job}.error_class = '{class_path(StepError)}' THEN 1
            WHEN {job}.compensation IS NOT NULL AND {job}.error_category = '{ErrorCategory.TIMED_OUT}' THEN 1
            ELSE 0 END END = 1)"""


def may_not_end(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return those of the jobs whose end must be deferred. Takes no lock."""
    found: set[int] = set()
    for part in batched(sorted(ids), db.dialect.max_batch):
        found.update(conn.execute(uncached(f"{db.dialect.select_jobs('id', part)} AND {MAY_NOT_END}")).scalars())
    return found


def may_be_undone(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return those of the jobs that may not end, or that have such an ancestor. Takes no lock."""
    found: set[int] = set()
    seen = level = {(id, id) for id in ids}  # pairs of a job, and itself or an ancestor
    while level:
        owing = may_not_end(conn, db, {above for _, above in level})
        found |= {id for id, above in level if above in owing}
        parents = _parents(conn, db, {above for id, above in level if id not in found})
        level = {(id, parent) for id, above in level for parent in parents.get(above, ())} - seen
        seen = seen | level
    return found


def _parents(conn: Connection, db: SqlContext, ids: Collection[int]) -> dict[int, list[int]]:
    parents: dict[int, list[int]] = {}
    for part in batched(sorted(ids), db.dialect.max_batch):
        statement = (
            "SELECT m.job_id, b.parent FROM rowlock_batch_job m JOIN rowlock_batch b ON b.id = m.batch"
            f" WHERE m.job_id {db.dialect.in_ids(part)} AND b.parent IS NOT NULL"
        )
        for row in fetch(conn, uncached(statement)):
            parents.setdefault(row.job_id, []).append(row.parent)
    return parents


def uncompensated(conn: Connection, db: SqlContext) -> tuple[int, int | None]:
    """Return the number of dead or blocked jobs that may not end, and the id of the oldest."""
    statement = f"SELECT count(*), min(id) FROM rowlock_job WHERE {MAY_NOT_END} AND state IN ('dead', 'blocked')"
    count, oldest = conn.execute(text(statement)).one()
    return count, oldest


def stopped_with_key(conn: Connection, db: SqlContext, key: str) -> list[Any]:
    """Return `id` and `job` of the dead or blocked jobs with this key whose work can still go on, oldest first."""
    c = schema.job.c
    stopped = text(f"{MAY_NOT_END} AND compensation = '{Compensation.OUTSTANDING}' AND state IN ('dead', 'blocked')")
    return sorted(fetch(conn, select(c.id, c.job).where(stopped, c.key == db.dialect.as_text(key))))


def never(db: SqlContext) -> str:
    """Return the `run_at` of a job whose end is deferred, as SQL."""
    return f"'{db.dialect.to_db(db.clock.host_now() + MAX_DELAY)}'"


def deferral(db: SqlContext, category: ErrorCategory | None) -> str:
    """Return the SET clause that defers a job's end, without its state. `category` replaces the reason of the end."""
    change = f"compensation = '{Compensation.RUNNING}', attempt = 0, expires_at = NULL, run_at = {never(db)}"
    if category is ErrorCategory.CANCELLED:
        change += ", error_class = NULL, error_summary = NULL"
    return change if category is None else f"{change}, error_category = '{category}'"


def defer(conn: Connection, db: SqlContext, ids: Collection[int], category: ErrorCategory | None = None) -> None:
    """Defer the end of locked, pending jobs."""
    if ids:
        conn.execute(uncached(db.dialect.update_jobs(f"{deferral(db, category)}, {UNPARK}", sorted(ids), "pending")))


def allow(conn: Connection, db: SqlContext, ids: Sequence[int]) -> None:
    """Let locked jobs end, whatever is outstanding, because an operator has used `force`."""
    if ids:
        statement = db.dialect.update_jobs(f"compensation = '{Compensation.DROPPED}'", ids)
        conn.execute(uncached(f"{statement} AND {MAY_NOT_END}"))
        for feature in db.features:
            feature.after_force(conn, db, ids)
