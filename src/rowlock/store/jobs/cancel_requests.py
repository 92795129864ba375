"""Read and apply cancel requests for running jobs.

A request is a row in `rowlock_cancel`, so cancelling never waits for the job's row lock. It is applied when an
unfinished attempt is settled, when the job is claimed, or by `apply_cancels` if no worker owns the job.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.model.settlement import ErrorCategory, State
from rowlock.store.db import SqlContext
from rowlock.store.dialects.base import fetch
from rowlock.store.failed_attempts import LOST, save
from rowlock.store.jobs import endings
from rowlock.store.types import RUNNING_TOKEN, MovedJob, uncached

PAGE = 200

AS_CANCELLED = (
    "state = 'cancelled', finished_at = {now}, lease_expires_at = NULL,"
    f" error_category = '{ErrorCategory.CANCELLED}', error_class = NULL, error_summary = NULL"
)
"""The SET clause that cancels a job.

Put it after assignments that read `state`, because MySQL applies them in order.
"""


class CancelledPage(NamedTuple):
    """A page of newly cancelled jobs, and the cursor for the next page (None on the last page)."""

    records: list[MovedJob]
    next: int | None


def cancel_requested(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return the ids that have a cancel request. Takes no lock."""
    statement = f"SELECT id FROM rowlock_cancel WHERE id {db.dialect.in_ids(sorted(ids))}"
    return set(conn.exec_driver_sql(statement).scalars())  # not `text`, which would cache each list of ids


def cancels_of_running(conn: Connection, db: SqlContext, ids: Collection[int]) -> dict[int, bool]:
    """Return for each id with a cancel request whether the job's work may be undone. Takes no lock."""
    requested = cancel_requested(conn, db, ids)
    undone = endings.may_be_undone(conn, db, requested)
    return {id_: id_ in undone for id_ in requested}


def any_request(db: SqlContext) -> str:
    """Return a probe's query that selects the current time if any cancel request exists."""
    return f"SELECT {db.dialect.scan_now(db)} FROM rowlock_cancel ORDER BY id LIMIT 1"


def lock_requests(conn: Connection, db: SqlContext, ids: Sequence[int]) -> list[int]:
    """Lock the cancel requests of these jobs, except locked ones, so that `forget` doesn't wait for a new cancel."""
    statement = f"SELECT id FROM rowlock_cancel WHERE id {db.dialect.in_ids(ids)} {db.dialect.skip_locked()}"
    return [row.id for row in fetch(conn, uncached(statement))]


def forget(conn: Connection, db: SqlContext, ids: Collection[int]) -> None:
    """Delete the cancel requests of these jobs."""
    if ids:
        conn.execute(uncached(f"DELETE FROM rowlock_cancel WHERE id {db.dialect.in_ids(sorted(ids))}"))


def apply_cancels(conn: Connection, db: SqlContext, after: int = 0) -> CancelledPage:
    """Apply and delete one page of cancel requests, for jobs that no worker owns. Locked rows are skipped.

    A job that succeeded, or whose handler returned `Dead`, keeps its state. So does one that waits for a
    person. The others become cancelled, or their end is deferred.
    """
    page = fetch(
        conn, uncached(f"SELECT id FROM rowlock_cancel WHERE id > :after ORDER BY id LIMIT {PAGE}"), {"after": after}
    )
    ids = [row.id for row in page]
    following = ids[-1] if len(ids) == PAGE else None
    if not ids:
        return CancelledPage([], None)
    # Select the lease check as a column. In the WHERE clause, it could make the optimizer scan all running jobs.
    statement = f"SELECT id, {_held(db)} AS is_held FROM rowlock_job WHERE id {db.dialect.in_ids(ids)}"
    held: dict[int, bool | None] = {row.id: row.is_held for row in fetch(conn, uncached(statement), db.now_params())}
    loose = [id_ for id_ in ids if not held.get(id_)]
    if not loose:
        return CancelledPage([], following)
    with db.transaction(conn):
        moved = _cancel_unlocked(conn, db, loose, set(held))
    return CancelledPage(moved, following)


def _cancel_unlocked(conn: Connection, db: SqlContext, loose: Sequence[int], there: set[int]) -> list[MovedJob]:
    if not (ids := lock_requests(conn, db, loose)):
        return []
    # Lock the jobs too, so that they can't be replayed meanwhile.
    columns = f"id, job, queue, attempt, state, error_category, {RUNNING_TOKEN} AS token, {endings.FACTS}"
    jobs = f"{db.dialect.select_jobs(columns, ids)} AND NOT {_held(db)} {db.dialect.skip_locked()}"
    rows = fetch(conn, uncached(jobs), db.now_params())
    stopped = [row for row in rows if not _keeps_state(row)]
    save(conn, db, [row.id for row in stopped if row.state == State.RUNNING], LOST)
    deferred = [row.id for row in stopped if row.may_not_end]
    ending = [row for row in stopped if not row.may_not_end]
    # After a lost connection, a worker uses the token to see that its settlement was committed. So keep the token
    # of a settled job, and clear that of a running one (L1).
    clear = "token = CASE WHEN state = 'running' THEN NULL ELSE token END"
    if ending:
        change = f"{clear}, {AS_CANCELLED.format(now=db.dialect.now(db))}"
        conn.execute(uncached(db.dialect.update_jobs(change, [row.id for row in ending])), db.now_params())
    if deferred:
        conn.execute(uncached(db.dialect.update_jobs(f"{clear}, state = 'pending', lease_expires_at = NULL", deferred)))
        endings.defer(conn, db, deferred, ErrorCategory.CANCELLED)
    forget(conn, db, {row.id for row in rows} | (set(ids) - there))
    state, category = State.CANCELLED, ErrorCategory.CANCELLED
    return [MovedJob(row.id, row.job, row.queue, row.attempt, state, category, row.token) for row in ending]


def _held(db: SqlContext) -> str:
    return f"({db.dialect.is_still('running')} AND lease_expires_at > {db.dialect.scan_now(db)})"


def _keeps_state(row: Any) -> bool:
    if row.state in {State.PENDING, State.RUNNING}:
        return bool(row.is_deferred)
    if row.state == State.DEAD and (row.error_category == ErrorCategory.REJECTED or row.is_closed):
        return True
    return bool(row.may_not_end) or row.state in {State.SUCCEEDED, State.CANCELLED}
