"""Find the jobs that a change reaches beyond those that it selects: their descendants, and the parents that wait.

The descendants are an upper bound. For example, a worker spares a child that another workflow waits for, too.
"""

from collections.abc import Collection

from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import IS_SAGA
from rowlock.store.jobs.transitions import ACTIVE
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached

CHUNK = 1_000
REPLAYS_CHILDREN = "s.batch_id IS NOT NULL AND s.status IN ('waiting', 'again', 'failed')"
"""The condition that a replay, at least one with `force`, replays the failed children or compensation of step `s`."""


def is_unresolved(job: str) -> str:
    """Return the SQL condition that the job with this alias has ended without success, and wasn't undone."""
    return f"{job}.state IN ('dead', 'blocked', 'cancelled') AND coalesce({job}.compensation, '') <> 'done'"


def replayed_with(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return the descendants that a replay of these jobs may run again."""
    return _descendants(conn, db, ids, visits=f"{REPLAYS_CHILDREN} AND {is_unresolved('child')}", changes="1 = 1")


def cancelled_with(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return the descendants that a cancel of these jobs may end. A saga's also reaches those of a dead child."""
    visits = "s.kind = 'children' AND child.state <> 'succeeded'"
    return _descendants(conn, db, ids, visits=visits, changes=f"child.state IN ('pending', 'running') OR {IS_SAGA}")


def _descendants(conn: Connection, db: SqlContext, ids: Collection[int], *, visits: str, changes: str) -> set[int]:
    """Walk down through the children that meet the condition `visits`, and return those that meet `changes`."""
    changed: set[int] = set()
    level = set(ids)
    seen = set(ids)  # with keys, a child can be its own ancestor
    while level:
        parents: set[int] = set()
        for part in batched(sorted(level), CHUNK):
            statement = f"""
SELECT child.id, CASE WHEN {changes} THEN 1 ELSE 0 END, CASE WHEN child.claimed_at IS NULL THEN 0 ELSE 1 END
  FROM rowlock_step s JOIN rowlock_batch_job m ON m.batch_id = s.batch_id JOIN rowlock_job child ON child.id = m.job_id
 WHERE s.job_id {db.dialect.in_ids(part)} AND {visits}"""
            rows = fetch(conn, uncached(statement))
            changed.update(id for id, is_changed, _ in rows if is_changed)
            parents.update(id for id, _, has_started in rows if has_started)
        level = parents - seen
        seen |= level
    return changed.difference(ids)


def waiting_parents(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return the other jobs that wait for one of these, as their child or through other waiting parents."""
    level = set(ids)
    seen = set(ids)  # with keys, a child can be its own ancestor
    while level := _parents_waiting_for(conn, db, level) - seen:
        seen |= level
    return seen.difference(ids)


def _parents_waiting_for(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    parents: set[int] = set()
    for part in batched(sorted(ids), CHUNK):
        # Select the end. In the WHERE clause, it could make the optimizer read all open batches.
        statement = f"""
SELECT p.id, p.state, b.ended_at FROM rowlock_batch_job m JOIN rowlock_batch b ON b.id = m.batch_id
  JOIN rowlock_job p ON p.id = b.parent_id WHERE m.job_id {db.dialect.in_ids(part)}"""
        rows = fetch(conn, uncached(statement))
        parents.update(id for id, state, ended_at in rows if ended_at is None and state in ACTIVE)
    return parents
