"""Keep the order of jobs with `ordered=True`: of those with one lock, only the oldest unfinished one may start.

Only the claim decides that, under the limit lock. It parks the other jobs with the wait key `OUT_OF_TURN`, which no
claim reads. Releasing one too early is harmless, because the next claim checks again.

The claim that starts a job releases the next one, which then waits for the lock as usual. The settlement can't do that,
because it would miss a successor that isn't committed yet. A job can also end without a claim, such as by a cancel.
Then `features/order/` releases the next one.
"""

from collections.abc import Collection, Sequence

from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import LIMITED, OUT_OF_TURN
from rowlock.store.jobs import transitions
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str, uncached
from rowlock.store.types.claims import Candidate


def ordered_jobs(db: SqlContext, condition: str = "") -> str:
    """Return FROM, WHERE and ORDER BY for the unfinished ordered jobs `o`, by lock and id."""
    index = db.dialect.ordered_index
    where = f"{index.condition} AND {condition}" if condition else index.condition
    hint = db.dialect.force_index("rowlock_job_ordered")
    return f"FROM rowlock_job o {hint} WHERE {where} ORDER BY o.{index.lock}, o.id"


def id_at_position(db: SqlContext, position: int = 1) -> str:
    """Return SQL for the id of the oldest unfinished ordered job with the lock of job `t`, or of a later `position`."""
    return f"(SELECT o.id {ordered_jobs(db, db.dialect.ordered_index.same_lock)} LIMIT 1 OFFSET {position - 1})"


def ids_at_position(conn: Connection, db: SqlContext, ids: Collection[int], position: int = 1) -> dict[int, int]:
    """Return for each of these jobs the id at this `position` among those of its lock. Leave out jobs without one."""
    dialect = db.dialect
    other_ids = dict[int, int]()
    for part in batched(list(ids), dialect.max_batch):
        statement = f"""
SELECT t.id, {id_at_position(db, position)} AS other_id
  FROM rowlock_job t {dialect.index_hints.by_id} WHERE t.id {dialect.in_ids(part)} AND t.ordered = 1"""
        other_ids |= {row.id: row.other_id for row in fetch(conn, uncached(statement)) if row.other_id is not None}
    return other_ids


def out_of_turn(conn: Connection, db: SqlContext, jobs: Sequence[Candidate]) -> set[int]:
    """Return the ids of those of these ordered jobs that must wait for an older one."""
    one_of_each_lock = {job.lock_name: job.id for job in jobs}
    first_ids = ids_at_position(conn, db, one_of_each_lock.values()).values()
    return {job.id for job in jobs}.difference(first_ids)


def park(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Hide these jobs from claims, in the open transaction. Return the ids of locked rows, which are skipped."""
    parked = _move(conn, db, ids, only_if=f"wait_key <> '{OUT_OF_TURN}'", to=OUT_OF_TURN)
    return set(ids).difference(parked)


def release(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[str]:
    """Let claims see those of these jobs that are parked, in the open transaction. Return their queues."""
    released = _move(conn, db, ids, only_if=f"wait_key = '{OUT_OF_TURN}'", to=LIMITED)
    return set(released.values())


def release_successors(conn: Connection, db: SqlContext, started: Collection[int]) -> None:
    """Release the job that follows each of these ordered jobs, which the open transaction has claimed."""
    release(conn, db, ids_at_position(conn, db, started, position=2).values())


def _move(conn: Connection, db: SqlContext, ids: Collection[int], *, only_if: str, to: str) -> dict[int, str]:
    """Change the wait key of these pending jobs, except locked ones. Return the queues of the changed ones by id."""
    dialect = db.dialect
    moved = dict[int, str]()
    for part in batched(list(ids), dialect.max_batch):
        lock = f"{dialect.select_jobs('id, queue', part, 'pending')} AND {only_if} {dialect.skip_locked()}"
        queues = {row.id: as_str(row.queue) for row in fetch(conn, uncached(lock))}
        transitions.PARK.apply(conn, db, queues, wait_key=to)
        moved |= queues
    return moved
