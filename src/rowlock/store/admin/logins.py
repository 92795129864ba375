"""The dashboard's login sessions. They are in the database, so a log-out reaches every dashboard process."""

from datetime import timedelta

from sqlalchemy import Connection, select

from rowlock.store.schema import login
from rowlock.store.sql_context import SqlContext, database_now


def add(conn: Connection, db: SqlContext, digest: str, name: str, lifetime: timedelta) -> None:
    """Store a new session."""
    conn.execute(login.insert().values(digest=digest, name=name, expires_at=database_now(conn, db) + lifetime))


def user_name(conn: Connection, db: SqlContext, digest: str) -> str | None:
    """Return the name of the session's user, or None if the session has ended."""
    return conn.scalar(
        select(login.c.name).where(login.c.digest == digest, login.c.expires_at > database_now(conn, db))
    )


def delete(conn: Connection, _db: SqlContext, digest: str) -> None:
    """End a session."""
    conn.execute(login.delete().where(login.c.digest == digest))
