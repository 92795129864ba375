"""The statements that pass a job's cancel on to its children, and that stop them before it compensates."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.features.steps.waking import PAGE, make_due
from rowlock.model.attempts.settlement import State
from rowlock.store.admin.audit import AuditContext
from rowlock.store.admin.cancel import CANCELS, cancel_or_request
from rowlock.store.admin.records import Filter
from rowlock.store.connections.database import Database
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs import transitions
from rowlock.store.jobs.sagas import IS_CLOSED
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached


class Parent(NamedTuple):
    """A job, and a batch of its children."""

    id: int
    batch: int


class CancelledPage(NamedTuple):
    """The result of `cancel_children`."""

    after: int | None
    """The cursor for the next page, or None if there is none."""
    is_done: bool
    """False if there are more children, or if the parent was locked or has been replayed."""


def cancelled_parents(conn: Connection, db: SqlContext, ids: Sequence[int]) -> list[Parent]:
    """Return those of these jobs that are cancelled, once for each batch of children that they still wait for."""
    # Select the status. In the WHERE clause, it could make the optimizer read all waiting steps.
    statement = f"""
SELECT s.job_id, s.batch_id, s.status FROM rowlock_step s WHERE s.job_id {db.dialect.in_ids(ids)}
   AND s.kind = 'children' AND (SELECT j.state FROM rowlock_job j WHERE j.id = s.job_id) = 'cancelled'"""
    steps = fetch(conn, uncached(statement))
    return [Parent(step.job_id, step.batch_id) for step in steps if step.status == "waiting" and step.batch_id]


# This leaves out a child that another batch waits for, unless the parent of that batch has given up, too.
_CHILDREN = text(f"""
SELECT j.id, j.state, j.batch_id, j.compensation, j.error_category,
       (SELECT b.parent_id FROM rowlock_batch b WHERE b.id = j.batch_id) AS creator_id,
       (SELECT count(*) FROM rowlock_cancel k WHERE k.job_id = j.id) AS requests
  FROM rowlock_batch_job m JOIN rowlock_job j ON j.id = m.job_id
 WHERE m.batch_id = :batch AND m.job_id > :after AND j.state <> 'succeeded'
   AND (NOT {IS_CLOSED} OR EXISTS (SELECT 1 FROM rowlock_step s WHERE s.job_id = j.id AND s.kind = 'children'))
   AND NOT EXISTS (
       SELECT 1 FROM rowlock_batch_job o JOIN rowlock_batch b ON b.id = o.batch_id
        WHERE o.job_id = m.job_id AND o.batch_id <> m.batch_id AND b.ended_at IS NULL AND NOT EXISTS (
              SELECT 1 FROM rowlock_job p WHERE p.id = b.parent_id
                 AND (p.state = 'cancelled' OR p.compensation IN ('running', 'done', 'dropped'))))
 ORDER BY m.job_id LIMIT {PAGE}""")
_WAIT_AGAIN = text("UPDATE rowlock_step SET status = 'again' WHERE job_id = :id AND batch_id = :batch")


def cancel_children(conn: Connection, db: Database, parent: Parent, after: int) -> CancelledPage:
    """Cancel one page of the children that a cancelled job has created, unless another batch waits for them."""
    with db.transaction(conn):
        lock = db.dialect.select_jobs("id, queue", [parent.id], State.CANCELLED)
        if not (locked := fetch(conn, uncached(f"{lock} {db.dialect.skip_locked()}"))):
            return CancelledPage(None, is_done=False)
        if (following := _cancel_page(conn, db, parent, after).after) is not None:
            return CancelledPage(following, is_done=False)
        conn.execute(_WAIT_AGAIN, {"id": parent.id, "batch": parent.batch})
        make_due(conn, db, locked)  # for its replay
    return CancelledPage(None, is_done=True)


def cancel_before_restart(conn: Connection, db: Database, ids: Sequence[int]) -> None:
    """Cancel these jobs' children in the open transaction. After a restart, no step would lead to them."""
    for parent in failed_batches(conn, db, ids):
        after = 0
        while after is not None:
            after = _cancel_page(conn, db, parent, after).after


class _Page(NamedTuple):
    ids: list[int]
    """The parent's own children that haven't succeeded."""
    after: int | None
    has_cancelled: bool


def _cancel_page(conn: Connection, db: Database, parent: Parent, after: int) -> _Page:
    rows = fetch(conn, _CHILDREN, {"batch": parent.batch, "after": after})
    # A job that existed already, with a child's key, goes on, unless it was created as a child, too.
    own = [row for row in rows if row.batch_id == parent.batch or row.creator_id is not None]
    states = {row.id: row.state for row in own if _needs_cancel(row)}
    audit = AuditContext({"parent": parent.id}, f"job {parent.id}")
    has_cancelled = bool(states and cancel_or_request(conn, db, states, audit, None, Filter()).changed)
    return _Page([row.id for row in own], rows[-1].id if len(rows) == PAGE else None, has_cancelled)


def _needs_cancel(child: Any) -> bool:
    return not (child.requests or transitions.is_abandoned(child)) and transitions.choose(child, *CANCELS) is not None


# --- before a compensation ----------------------------------------------------------------------------------------


class StoppedPage(NamedTuple):
    """The result of `stop_children`."""

    after: int | None
    """The cursor for the next page, or None if there is none."""
    below: list[Parent]
    """The batches of those children that have stopped. Their own children must stop, too."""
    has_stopped: bool
    """Whether none of the page's children is running or compensating, and no replay can change that."""
    has_cancelled: bool


def failed_batches(conn: Connection, db: SqlContext, ids: Sequence[int]) -> list[Parent]:
    """Return those batches of these jobs that have a child that hasn't succeeded."""
    statement = f"""
SELECT s.job_id, s.batch_id FROM rowlock_step s WHERE s.job_id {db.dialect.in_ids(ids)} AND s.kind = 'children'
   AND EXISTS (
       SELECT 1 FROM rowlock_batch_job m JOIN rowlock_job j ON j.id = m.job_id
        WHERE m.batch_id = s.batch_id AND j.state <> 'succeeded')"""
    return [Parent(row.job_id, row.batch_id) for row in fetch(conn, uncached(statement))] if ids else []


def stop_children(conn: Connection, db: Database, parent: Parent, after: int) -> StoppedPage:
    """Cancel one page of children, and close those that have ended, so that only a restart runs them again."""
    dialect = db.dialect
    with db.transaction(conn):
        ids, following, has_cancelled = _cancel_page(conn, db, parent, after)
        if not ids:
            return StoppedPage(following, [], has_stopped=True, has_cancelled=False)
        ended = dialect.select_jobs("id", ids, State.DEAD, State.BLOCKED, State.CANCELLED)
        rows = fetch(conn, uncached(f"{ended} AND compensation IS NULL {dialect.skip_locked()}"))
        for close in (transitions.CLOSE_CHILD, transitions.CLOSE_BLOCKED_CHILD):
            close.apply(conn, db, [row.id for row in rows])
        closed = [row.id for row in fetch(conn, uncached(f"{ended} AND {IS_CLOSED}"))]
    return StoppedPage(following, failed_batches(conn, db, closed), len(closed) == len(ids), has_cancelled)
