"""The table `rowlock_meta`: the installation's id, and a row for each migration that has begun."""

from sqlalchemy import Connection, select, text

from rowlock.store import schema
from rowlock.store.sql_context import SqlContext

# Prefixes of the migration rows. They tell an older Rowlock whether it can still use the database.
COMPATIBLE = "migration:"
BREAKING = "breaking:"
BEGUN = "0 0"
"""A migration's first value. Until it is `DONE`, the value is its next step and the position in that step."""
DONE = "done"


def read(conn: Connection, db: SqlContext) -> dict[str, str]:
    """Return the values by name, or nothing without the table."""
    return rows(conn) if db.dialect.catalog.has_table(conn, db, "rowlock_meta") else {}


def rows(conn: Connection) -> dict[str, str]:
    """Return the values by name, with one statement. It fails without the table."""
    return {row.name: row.value for row in conn.execute(select(schema.meta.c.name, schema.meta.c.value))}


def write(conn: Connection, db: SqlContext, name: str, value: str) -> None:
    """Insert or update a row."""
    statement = f"INSERT INTO rowlock_meta (name, value) VALUES (:name, :value) {db.dialect.or_update('name', 'value')}"
    conn.execute(text(statement), {"name": name, "value": value})


def unmark(name: str) -> str:
    """Return the statement that deletes a migration's row, unless it has recorded progress."""
    return f"DELETE FROM rowlock_meta WHERE name = {literal(name)} AND value = '{BEGUN}'"


def literal(name: str) -> str:
    """Return a row's name as SQL."""
    return "'" + name.replace("'", "''") + "'"
