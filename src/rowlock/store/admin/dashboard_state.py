"""What all processes of the dashboard share through the database: login sessions, and forms that work only once."""

import hashlib
from datetime import timedelta

from sqlalchemy import Connection, select

from rowlock.store.schema import login
from rowlock.store.sql_context import SqlContext, database_now


def add_login(conn: Connection, db: SqlContext, digest: str, name: str, lifetime: timedelta) -> None:
    """Store a new session."""
    conn.execute(login.insert().values(digest=digest, name=name, expires_at=database_now(conn, db) + lifetime))


def user_name(conn: Connection, db: SqlContext, digest: str) -> str | None:
    """Return the name of the session's user, or None if the session has ended."""
    return conn.scalar(
        select(login.c.name).where(login.c.digest == digest, login.c.expires_at > database_now(conn, db))
    )


def delete_login(conn: Connection, _db: SqlContext, digest: str) -> None:
    """End a session."""
    conn.execute(login.delete().where(login.c.digest == digest))


def use_form(conn: Connection, db: SqlContext, id: str) -> bool:
    """Mark the form with this id as sent. Return False if it was sent before."""
    statement = f"INSERT INTO rowlock_form (digest, sent_at) VALUES (:digest, {db.dialect.now(db)})"
    return db.dialect.insert_new(conn, statement, {"digest": hashlib.sha256(id.encode()).hexdigest()} | db.now_params())
