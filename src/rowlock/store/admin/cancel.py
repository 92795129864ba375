"""Cancel jobs. Pending jobs are cancelled immediately, and running jobs get a request in `rowlock_cancel`.

Cancelling never locks or waits for a running job. A pending job that another transaction has locked is treated as
running. The end of a job that may not end is deferred (`store/jobs/endings.py`), also if it is dead or blocked.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.errors import EnqueueBusy, InvalidState, KeyTaken
from rowlock.model.settlement import ErrorCategory, State
from rowlock.store.admin.audit import Action, AuditContext, note_more
from rowlock.store.admin.bulk import (
    BulkResult,
    IdPage,
    ProgressCallback,
    audit_context_of,
    in_batches,
    oldest_page,
    refuse_state,
    still_matching,
)
from rowlock.store.admin.records import MAX_ID, Filter, no_record
from rowlock.store.admin.replay import DEAD_LETTERS
from rowlock.store.admin.requeue import UNSEEN, ChosenJob, Requeue
from rowlock.store.database import Database
from rowlock.store.dialects.base import fetch
from rowlock.store.feature import needed
from rowlock.store.jobs import endings
from rowlock.store.jobs.cancel_requests import AS_CANCELLED
from rowlock.store.jobs.freed_keys import remember
from rowlock.store.operation import On, Operation, Step, atomically
from rowlock.store.types import uncached

ACTIVE = (State.PENDING, State.RUNNING)
"""The states in which any job can be cancelled."""
Rows = dict[int, Any]


class CancelResult(NamedTuple):
    """The result of one batch."""

    changed: dict[int, State]
    """The new states: cancelled, running with a cancel request, or pending with a deferred end."""
    entry: int | None
    """The id of the change's row in the audit table."""
    seen: Rows
    """The rows before the change. Those that were locked are current, also in an older snapshot."""
    conflicts: Mapping[int, int] = {}
    """The dead or blocked jobs that can't become pending, each with the active job that has its key."""


def cancel_one(
    db: Database, id: int, *, by: str | None = None, dry_run: bool = False, force: bool = False
) -> Operation[State]:
    """Cancel one job, and return the state that it has now. A job that is cancelled or ending stays as it is.

    Raises `NotFound`, `InvalidState`, `KeyTaken` or `EnqueueBusy`.
    """
    if not 0 <= id <= MAX_ID:
        raise no_record(db, id)
    result = yield from _batch(db, Filter(), [id], AuditContext({"id": id}, by), None, dry_run=dry_run, force=force)
    if id in result.changed:
        return result.changed[id]
    if result.conflicts.get(id) == UNSEEN:
        raise EnqueueBusy(f"Job {id} can't be changed while another transaction is enqueueing the same key. Try again.")
    if id in result.conflicts:
        raise KeyTaken(id, result.conflicts[id])
    if (row := result.seen.get(id)) is None:
        raise no_record(db, id)
    if row.state == State.CANCELLED or (
        (row.is_deferred or row.is_closed) and row.state != State.RUNNING and not force
    ):
        return State(row.state)
    if _effect(row, force=force) is None:
        why = f"it is {row.state}. Only pending or running jobs can be cancelled."
    else:
        why = (yield from _needed(db, [id])).get(id, "another transaction is changing it. Try again.")
    raise InvalidState(f"Job {id} can't be cancelled, because {why}")


def cancel_all(
    db: Database,
    filter: Filter,
    *,
    limit: int | None = None,
    by: str | None = None,
    dry_run: bool = False,
    force: bool = False,
    progress: ProgressCallback | None = None,
) -> Operation[BulkResult]:
    """Cancel all jobs that match, or the `limit` oldest of them, in order of id.

    Dead and blocked jobs match only by their state or key. Raises `InvalidState` for succeeded or cancelled ones.
    """
    refuse_state(filter, (*ACTIVE, *DEAD_LETTERS), "cancelled")
    audit = AuditContext(audit_context_of(filter), by)

    def next_batch(ids: list[int], entry: int | None) -> Operation[tuple[BulkResult, int | None]]:
        result = yield from _batch(db, filter, ids, audit, entry, dry_run=dry_run, force=force)
        return BulkResult(len(result.changed), len(result.conflicts), ids=tuple(sorted(result.changed))), result.entry

    def page(after: int, conn: Connection) -> IdPage:
        ids, following = oldest_page(conn, db, filter, ACTIVE, after, ())
        if not after and filter.state is None and "key" in filter.values:
            stopped = [row.id for row in endings.stopped_with_key(conn, db, filter.values["key"])]
            ids = sorted(
                {*ids, *still_matching(conn, db, filter, [id for id in stopped if id in (filter.ids or [id])])}
            )
        return ids, following

    return (yield from in_batches(page, next_batch, limit, progress))


def _effect(row: Any, *, force: bool) -> State | None:
    """Return the state that a cancel gives a job, or None if it changes nothing."""
    if row.state == State.RUNNING:
        return State.RUNNING
    if row.may_not_end and not force:
        return None if row.is_deferred else State.PENDING
    return State.CANCELLED if row.may_not_end or row.state == State.PENDING else None


def _batch(
    db: Database, filter: Filter, ids: list[int], audit: AuditContext, entry: int | None, *, dry_run: bool, force: bool
) -> Operation[CancelResult]:
    rows = yield from _current(db, ids)
    planned = {id: state for id, row in rows.items() if (state := _effect(row, force=force)) is not None}
    if planned and not force:
        refused = yield from _needed(db, sorted(planned))
        planned = {id: state for id, state in planned.items() if id not in refused}
    if dry_run and (ended := [rows[id] for id in planned if rows[id].state in DEAD_LETTERS and not force]):
        taken: Mapping[int, int] = yield Step(lambda conn: _reopen(conn, db, ended, dry_run=True))
        return CancelResult({id: state for id, state in planned.items() if id not in taken}, entry, rows, taken)
    if dry_run or not planned:
        return CancelResult(planned, entry, rows)
    states = {id: rows[id].state for id in planned}
    result = yield from atomically(
        db, lambda conn: cancel_or_request(conn, db, states, audit, entry, filter, force=force)
    )
    return result._replace(seen=rows | result.seen)


def _needed(db: Database, ids: list[int]) -> Operation[dict[int, str]]:
    found: dict[int, str] = yield Step(lambda conn: needed(conn, db, ids))
    if db.dialect.enqueue.checks_keys_on_own_connection:  # as in `_current`
        found.update((yield Step(lambda conn: needed(conn, db, ids), On.OUTSIDE_SNAPSHOT)))
    return found


def _current(db: Database, ids: list[int]) -> Operation[Rows]:
    """Return the jobs' rows, without a lock."""
    rows: Rows = yield Step(lambda conn: _rows(conn, db, ids))
    if db.dialect.enqueue.checks_keys_on_own_connection:
        # Read on both connections: the caller's snapshot may be stale, but only it has the caller's own changes.
        outside: list[Any] = yield Step(lambda conn: list(_rows(conn, db, ids).values()), On.OUTSIDE_SNAPSHOT)
        pending = {id for id, row in rows.items() if row.state == State.PENDING}
        rows |= {row.id: row for row in outside if row.state == State.RUNNING or row.id not in pending}
    return rows


def _rows(conn: Connection, db: Database, ids: Collection[int], *, lock: bool = False) -> Rows:
    """Return the jobs' rows. With `lock`, lock them, and skip those that are locked."""
    if not ids:
        return {}
    jobs = db.dialect.select_jobs(f"id, job, {db.dialect.quoted('key')}, state, {endings.FACTS}", sorted(ids))
    statement = f"{jobs} ORDER BY id {db.dialect.skip_locked()}" if lock else jobs
    return {row.id: row for row in fetch(conn, uncached(statement))}


def cancel_or_request(
    conn: Connection,
    db: Database,
    states: Mapping[int, str],
    audit: AuditContext,
    entry: int | None,
    filter: Filter,
    *,
    force: bool = False,
) -> CancelResult:
    """Cancel jobs that were seen in these states, or write cancel requests. `entry` is the audit row's id."""
    locked = _rows(conn, db, [id for id, state in states.items() if force or state != State.RUNNING], lock=True)
    matches = still_matching(conn, db, filter, sorted(states))
    effects = {id: _effect(row, force=force) for id, row in locked.items() if id in matches}
    # Treat a pending job that another transaction has locked as running, because it may be getting claimed.
    effects |= {id: State.RUNNING for id in matches - locked.keys() if states[id] in ACTIVE}
    changed = {id: state for id, state in effects.items() if state is not None}
    if force:
        endings.allow(conn, db, sorted(changed.keys() & locked.keys()))
    _end(conn, db, ending := [id for id, state in changed.items() if state is State.CANCELLED])
    deferred = [locked[id] for id, state in changed.items() if state is State.PENDING]
    endings.defer(conn, db, [row.id for row in deferred if row.state == State.PENDING], ErrorCategory.CANCELLED)
    conflicts = _reopen(conn, db, [row for row in deferred if row.state != State.PENDING])
    changed = {id: state for id, state in changed.items() if id not in conflicts}
    remember(conn, db, ending)
    if to_request := sorted(id for id, state in changed.items() if state is State.RUNNING):
        db.dialect.note_cancels(conn, db, to_request, audit.by)
    if changed:
        entry = note_more(conn, db, Action.CANCEL, audit.forced(force), entry, len(changed))
    return CancelResult(changed, entry, locked, conflicts)


def _end(conn: Connection, db: Database, ids: Sequence[int]) -> None:
    """Cancel jobs that this transaction has locked."""
    if ids:  # the clock is read after the locks are held (L2)
        change = AS_CANCELLED.format(now=db.dialect.callers_now(db))
        conn.execute(uncached(db.dialect.update_jobs(change, sorted(ids))), db.now_params())


def _reopen(conn: Connection, db: Database, rows: Sequence[Any], *, dry_run: bool = False) -> Mapping[int, int]:
    """Make locked dead or blocked jobs pending with a deferred end. Return those whose key another job has."""
    if not rows:
        return {}
    requeue = Requeue(db, endings.deferral(db, ErrorCategory.CANCELLED), {}, dry_run=dry_run)
    return requeue.run(conn, [ChosenJob(row.id, (row.job,), row.key) for row in rows]).conflicts
