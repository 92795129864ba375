"""Cancels that were asked for while a record was in work: seeing them, and carrying them out.

A cancel of a record that somebody holds is a row of `rowlock_cancel`, so that it neither locks the record nor waits for
it. Whoever can still end the record honours it: the settlement of an attempt that did not complete the work, the claim,
which says of a record that it must not be run, and `carry_out`, for what nobody holds any more.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.settlement import ErrorCategory, State
from rowlock.store.dialects.base import fetch
from rowlock.store.failed_attempts import LOST, save
from rowlock.store.types import Rescued

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext

PAGE = 200

AS_CANCELLED = (
    "state = 'cancelled', finished_at = {now}, lease_expires_at = NULL,"
    f" error_category = '{ErrorCategory.CANCELLED}', error_class = NULL, error_summary = NULL"
)
"""The values of every cancelled record. They stand behind assignments that read the earlier state."""


class Carried(NamedTuple):
    """One page: the records that became cancelled, and what to pass as `after` for the next page, None on the last."""

    records: list[Rescued]
    next: int | None


def cancel_requested(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return those of the records that somebody asked to cancel. Reads without a lock."""
    statement = text(f"SELECT id FROM rowlock_cancel WHERE id {db.dialect.in_ids(sorted(ids))}")
    return {row.id for row in fetch(conn, statement)}


def forget(conn: Connection, db: SqlContext, ids: Collection[int]) -> None:
    """Delete cancel requests, since these records are about to run anew with the same ids."""
    if ids:
        conn.execute(text(f"DELETE FROM rowlock_cancel WHERE id {db.dialect.in_ids(sorted(ids))}"))


def apply_cancels(conn: Connection, db: SqlContext, after: int = 0) -> Carried:
    """Cancel the records that somebody asked to cancel and that nobody holds any more. Delete the requests.

    A record whose work completed stays as it is: succeeded, or dead by its handler's own word. A record that
    ended in another way did so before its worker saw the cancel, and becomes cancelled. Waits for nobody's lock.
    """
    page = fetch(
        conn, text(f"SELECT id FROM rowlock_cancel WHERE id > :after ORDER BY id LIMIT {PAGE}"), {"after": after}
    )
    ids = [row.id for row in page]
    following = ids[-1] if len(ids) == PAGE else None
    if not ids:
        return Carried([], None)
    # Whether it is held is asked of each row, not a condition: by that an optimizer might read all that is in work.
    statement = f"SELECT id, {_held(db)} AS is_held FROM rowlock_job WHERE id {db.dialect.in_ids(ids)}"
    held: dict[int, bool | None] = {row.id: row.is_held for row in fetch(conn, text(statement), db.now_params())}
    loose = [id_ for id_ in ids if not held.get(id_)]
    if not loose:
        return Carried([], following)
    with db.transaction(conn):
        moved = _carry_out(conn, db, loose, set(held))
    return Carried(moved, following)


def _carry_out(conn: Connection, db: SqlContext, loose: Sequence[int], there: set[int]) -> list[Rescued]:
    # A cancel that is just being asked for once more is locked too, and would be waited for when it is dropped. The
    # record's own lock keeps it in the life that the cancel was meant for.
    skip, in_ids = db.dialect.skip_locked(), db.dialect.in_ids
    ids = [row.id for row in fetch(conn, text(f"SELECT id FROM rowlock_cancel WHERE id {in_ids(loose)} {skip}"))]
    if not ids:
        return []
    statement = (
        f"SELECT id, job, queue, attempt, state, error_category FROM rowlock_job {db.dialect.index_hints.by_id}"
        f" WHERE id {in_ids(ids)} AND NOT {_held(db)} {skip}"
    )
    rows = fetch(conn, text(statement), db.now_params())
    ending = [row for row in rows if not _complete(row.state, row.error_category)]
    if ending:
        # The token tells a worker that its settlement was written, if it missed the answer. So an ended record keeps
        # its token. A running one loses it, because its worker hasn't settled it (L1).
        change = (
            f"UPDATE rowlock_job {db.dialect.index_hints.by_id}"
            " SET token = CASE WHEN state = 'running' THEN NULL ELSE token END,"
            f" {AS_CANCELLED.format(now=db.dialect.now(db))} WHERE id {in_ids([row.id for row in ending])}"
        )
        conn.execute(text(change), db.now_params())
        save(conn, db, [row.id for row in ending if row.state == State.RUNNING], LOST)
    forget(conn, db, {row.id for row in rows} | (set(ids) - there))
    return [
        Rescued(row.id, row.job, row.queue, row.attempt, State.CANCELLED, ErrorCategory.CANCELLED) for row in ending
    ]


def _held(db: SqlContext) -> str:
    return f"({db.dialect.is_still('running')} AND lease_expires_at > {db.dialect.scan_now(db)})"


def _complete(state: str, category: str | None) -> bool:
    return state in {State.SUCCEEDED, State.CANCELLED} or (state == State.DEAD and category == ErrorCategory.REJECTED)
