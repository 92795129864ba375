"""Keep the order of jobs with `ordered=True`: of those with one lock, only the oldest unfinished one may start.

Only the claim decides that, under the limit lock. It parks the other jobs with the wait key `OUT_OF_TURN`, which no
claim reads. Releasing one too early is harmless, because the next claim checks again.

The claim that starts a job releases the next one, which then waits for the lock as usual. The settlement can't do that,
because it would miss a successor that isn't committed yet. A job can also end without a claim, such as by a cancel.
Then `worker/maintenance/releaser.py` releases the next one.
"""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.model.helpers.batched import batched
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import LIMITED, OUT_OF_TURN
from rowlock.store.jobs import transitions
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str, cached_text, uncached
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


# --- behind a job that has ended without a claim ----------------------------------------------------------------


PAGE = 500
START = ""
"""The `after` of the first page. It sorts before every lock."""

type LockName = str | bytes
"""A lock as the index has it."""


class ReleasedPage(NamedTuple):
    """The result of one `release_first_jobs`."""

    queues: set[str]
    """The queues of the released jobs."""
    after: LockName
    """Where the next page begins. After the last page, that is `START`."""


def any_ordered(db: SqlContext) -> str:
    """Return a probe's query that selects the current time if an ordered job is unfinished."""
    return f"SELECT {db.dialect.scan_now(db)} {ordered_jobs(db)} LIMIT 1"


def release_behind(conn: Connection, db: SqlContext, ended: Sequence[int]) -> set[str]:
    """Release the two oldest jobs of these jobs' ordered locks. Return the queues of those that were parked."""
    first = ids_at_position(conn, db, ended)
    if not first:
        return set()
    # The oldest may be running. Then its claim has released the job that has now ended, and not the one behind that.
    second = ids_at_position(conn, db, first.keys(), position=2)
    with db.transaction(conn):
        return release(conn, db, {*first.values(), *second.values()})


def release_first_jobs(conn: Connection, db: SqlContext, after: LockName) -> ReleasedPage:
    """Release each lock's oldest job if it is parked, in one page of the jobs whose locks sort `after` this one.

    The next page begins with the next lock. So a lock costs at most one page, however many jobs wait for it.
    """
    lock = f"o.{db.dialect.ordered_index.lock}"
    statement = f"SELECT o.id, {lock} AS name, o.wait_key {ordered_jobs(db, f'{lock} > :after')} LIMIT {PAGE}"
    rows = fetch(conn, cached_text(statement), {"after": after})
    first_by_lock: dict[LockName, Any] = {}
    for row in rows:
        first_by_lock.setdefault(row.name, row)

    queues = set[str]()
    if parked := [row.id for row in first_by_lock.values() if row.wait_key == OUT_OF_TURN]:
        with db.transaction(conn):
            queues = release(conn, db, parked)
    return ReleasedPage(queues, rows[-1].name if len(rows) == PAGE else START)
