"""Renew leases, and check whether they are still valid."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.store.types import LeaseRef, Renewal

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext


def renew(conn: Connection, db: SqlContext, holds: Sequence[LeaseRef]) -> Renewal:
    """Renew all leases that are still valid. Locked rows are skipped."""
    renewed: set[int] = set()
    for start in range(0, len(holds), db.dialect.max_batch):
        part = [hold._asdict() for hold in holds[start : start + db.dialect.max_batch]]
        renewed |= db.dialect.fenced_update(conn, db, _extend(db), part)
    rest = [hold for hold in holds if hold.id not in renewed]
    if not rest:
        return Renewal(renewed, set(), set())
    busy = standing(conn, db, [(hold.id, hold.token) for hold in rest])
    return Renewal(renewed, {hold.id for hold in rest} - busy, busy)


def renew_one(conn: Connection, db: SqlContext, hold: LeaseRef) -> bool:
    """Renew one lease, waiting for the row lock. Return False if the lease is lost by then."""
    return bool(db.dialect.fenced_update(conn, db, _extend(db), [hold._asdict()], wait=True))


def verify_holds(conn: Connection, db: SqlContext, pairs: Sequence[tuple[int, str]]) -> set[int]:
    """Return the ids of the (id, token) pairs that have lost their lease. Takes no lock."""
    return {id_ for id_, _ in pairs} - standing(conn, db, pairs)


def standing(conn: Connection, db: SqlContext, pairs: Sequence[tuple[int, str]]) -> set[int]:
    """Return the ids of the (id, token) pairs that are running, with this token and an unexpired lease."""
    tokens = dict(pairs)
    found: set[int] = set()
    for start in range(0, len(pairs), db.dialect.max_batch):
        ids = [id_ for id_, _ in pairs[start : start + db.dialect.max_batch]]
        found |= {row.id for row in _running(conn, db, ids) if tokens[row.id] == row.token}
    return found


def _running(conn: Connection, db: SqlContext, ids: list[int]) -> list[Any]:
    statement = text(
        f"SELECT id, token FROM rowlock_job WHERE id {db.dialect.in_ids(ids)}"
        f" AND {db.dialect.is_still('running')} AND lease_expires_at > {db.dialect.callers_now(db)}"
    )
    return list(conn.execute(statement, db.now_params()).all())


def _extend(db: SqlContext) -> str:
    return f"lease_expires_at = {db.dialect.plus_ms('{now}', '{lease_ms}')}"
