"""Store the job versions that a worker can run, so that its claims can name all of them by one id."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from sqlalchemy import func, select, text
from sqlalchemy.engine import Connection

from rowlock.store import schema
from rowlock.store.db import database_now
from rowlock.store.types import VersionSet

if TYPE_CHECKING:
    from rowlock.store.db import Db

CHECK_EVERY = timedelta(seconds=10)
"""A worker claims nothing without its rows, and a fail-over or a restore can lose them."""
REFRESH_AFTER = timedelta(days=1)
"""Retention deletes the sets that no worker refreshes."""


def ensure_stored(conn: Connection, db: Db, versions: VersionSet) -> None:
    """Write the set if it is incomplete or old. Nearly all calls send no statement."""
    host_now, checked_at = db.clock.host_now(), db.version_sets.get(versions.id)
    if checked_at is not None and abs(host_now - checked_at) < CHECK_EVERY:
        return
    c = schema.version_set.c
    # The host's clock is exact enough for an age in days.
    fresh = select(func.count()).where(c.set_id == versions.id, c.stored_at > host_now - REFRESH_AFTER)
    if conn.execute(fresh).scalar_one() < len(versions.lease_ms):
        _store(conn, db, versions)
        if db.in_transaction(conn):  # it can still be rolled back, so check again next time
            return
    db.version_sets[versions.id] = host_now


def _store(conn: Connection, db: Db, versions: VersionSet) -> None:
    now = max(database_now(conn, db), db.clock.host_now())
    shared = {"set_id": versions.id, "stored_at": db.dialect.to_db(now)}
    rows = [
        {"job": job, "fingerprint": fingerprint, "lease_ms": lease}
        for (job, fingerprint), lease in sorted(versions.lease_ms.items())  # one order, so workers can't deadlock
    ]
    refresh = db.dialect.or_update("set_id, job, fingerprint", "stored_at")
    statement = text(
        "INSERT INTO rowlock_version_set (set_id, job, fingerprint, lease_ms, stored_at)"
        f" VALUES (:set_id, :job, :fingerprint, :lease_ms, :stored_at) {refresh}"
    )
    with db.transaction(conn):
        conn.execute(statement, [row | shared for row in rows])
