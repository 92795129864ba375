"""Track which versions of declared schedules have a live worker.

Heartbeats only decide when changed times take effect, and when a schedule counts as undeclared. The lock on the
schedule's row is what prevents duplicate runs.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.features.schedules.declarations import ScheduleDefinition
from rowlock.store import schema
from rowlock.store.dialects.base import digest
from rowlock.store.sql_context import SqlContext, database_now

INTERVAL = timedelta(seconds=10)
TIMEOUT = 3 * INTERVAL
_table = schema.scheduler


def version(name: str, fingerprint: str) -> str:
    """Return a short hash of a schedule's name and times."""
    return digest(name, fingerprint).hex()[:16]


def write(conn: Connection, db: SqlContext, scheduler: str, declared: Iterable[ScheduleDefinition]) -> None:
    """Record that this scheduler is alive, and what it declares."""
    now = database_now(conn, db)
    if not conn.execute(_table.update().where(_table.c.id == scheduler).values(seen_at=now)).rowcount:
        versions = " ".join(version(name, each.schedule.fingerprint) for each in declared for name in each.names)
        insert = "INSERT INTO rowlock_scheduler (id, versions, seen_at) VALUES (:id, :versions, :now)"
        db.dialect.insert_new(conn, insert, {"id": scheduler, "versions": versions, "now": db.dialect.to_db(now)})
        conn.execute(_table.delete().where(_table.c.seen_at < now - timedelta(hours=1)))  # left by killed workers


def delete(conn: Connection, _db: SqlContext, scheduler: str) -> None:
    """Record that this scheduler has stopped."""
    conn.execute(_table.delete().where(_table.c.id == scheduler))


def live_versions(conn: Connection, now: datetime) -> set[str]:
    """Return the `version` of each schedule that a live worker declares."""
    rows = conn.execute(select(_table.c.versions).where(_table.c.seen_at > now - TIMEOUT)).scalars()
    return {each for versions in rows for each in versions.split()}
