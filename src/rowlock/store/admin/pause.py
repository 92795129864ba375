"""Pause and resume queues. The claim statements skip paused queues."""

from datetime import datetime

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.store import schema
from rowlock.store.admin import audit
from rowlock.store.admin.audit import Action
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import atomically


def pause(db: Database, queue: str, *, by: str | None = None) -> bool:
    """Pause a queue, even if no job uses it yet. Return False if it was already paused."""

    def write(conn: Connection) -> bool:
        statement = f"INSERT INTO rowlock_pause (queue, paused_at) VALUES (:queue, {db.dialect.callers_now(db)})"
        if not db.dialect.insert_new(conn, statement, {"queue": queue} | db.now_params()):
            return False
        audit.write_entry(conn, db, Action.PAUSE, detail={"queue": queue}, by=by)
        return True

    return atomically(db, write)


def resume(db: Database, queue: str, *, by: str | None = None) -> bool:
    """Resume a queue. Return False if it wasn't paused."""

    def write(conn: Connection) -> bool:
        c = schema.pause.c
        if not conn.execute(schema.pause.delete().where(c.queue == db.dialect.as_text(queue))).rowcount:
            return False
        audit.write_entry(conn, db, Action.RESUME, detail={"queue": queue}, by=by)
        return True

    return atomically(db, write)


def paused_queues(conn: Connection, _db: Database) -> dict[str, datetime]:
    """Return the paused queues, each with the time of its pause."""
    return {row.queue: row.paused_at for row in conn.execute(select(schema.pause))}


def paused_since(conn: Connection, queue: str) -> datetime | None:
    """Return the time of this queue's pause, or None if it isn't paused."""
    c = schema.pause.c
    return conn.execute(select(c.paused_at).where(c.queue == queue)).scalar_one_or_none()
