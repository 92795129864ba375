"""The table `rowlock_meta`: the installation's id, and a row for each migration that has begun."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sqlalchemy import Connection, select, text

from rowlock.errors import NotMigrated
from rowlock.store import schema
from rowlock.store.driver_errors import where

if TYPE_CHECKING:
    from rowlock.store.db import SqlContext

COMPATIBLE, BREAKING = "migration:", "breaking:"
"""Prefixes of the migration rows. They tell an older Rowlock whether it can still use the database."""
DONE = "done"


def read(conn: Connection, db: SqlContext) -> dict[str, str]:
    """Return the values by name, or nothing without the table. Raises `NotMigrated` for an earlier build's tables."""
    if not db.dialect.catalog.has_table(conn, db, "rowlock_meta"):
        return {}
    found = {row.name: row.value for row in conn.execute(select(schema.meta.c.name, schema.meta.c.value))}
    if "level" in found:
        raise NotMigrated(
            f"database {db.name!r} ({where(db)}) has the tables of an earlier build of Rowlock, which can't be "
            f"upgraded; nothing was changed. Finish their jobs with that build, drop the rowlock_* tables and run "
            f"`rowlock migrate`, or use another database"
        )
    return found


def write(conn: Connection, db: SqlContext, name: str, value: str) -> None:
    """Insert or update a row."""
    statement = f"INSERT INTO rowlock_meta (name, value) VALUES (:name, :value) {db.dialect.or_update('name', 'value')}"
    conn.execute(text(statement), {"name": name, "value": value})
