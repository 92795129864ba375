"""Write an upgrade as a script for psql, mysql or sqlite3, for `rowlock migrate --sql`.

The script records its progress as `Migration.apply` does. So after an error, `migrate` or a new script continues it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import Connection

from rowlock.store import schema
from rowlock.store.migrations import meta
from rowlock.store.migrations.migration import Migration, parts
from rowlock.store.qualify import qualified
from rowlock.store.sql_context import SqlContext

_ADVICE = "-- Run this once, outside of a transaction. If it stops, print it again to get the rest."


def upgrade(conn: Connection, db: SqlContext, pending: Sequence[Migration], final: Mapping[str, str]) -> list[str]:
    """Return the script's parts. `final` is the DDL of the whole schema, by name. This only reads the database."""
    tables = {*schema.metadata.tables, *(step.table for each in pending for step in each.steps)}
    there, progress = {table: parts(conn, db, table) for table in tables}, meta.read(conn, db)
    statements = [sql for each in pending for sql in _migration(conn, db, each, progress.get(each.key), there)]
    statements += [ddl for name, ddl in final.items() if not any(name in names for names in there.values())]
    if not statements:
        return ["-- Rowlock's tables are up to date."]
    start = db.dialect.catalog.online_ddl.script_start
    return [_ADVICE, *start, *(f"{qualified(db, statement)};" for statement in statements)]


def _migration(
    conn: Connection, db: SqlContext, migration: Migration, progress: str | None, there: Mapping[str, set[str]]
) -> Iterator[str]:
    key = "'" + migration.key.replace("'", "''") + "'"
    if progress is None:  # this fails in a script that has run before, which then changes nothing
        yield f"INSERT INTO rowlock_meta (name, value) VALUES ({key}, '0 0')"
    record = f"UPDATE rowlock_meta SET value = '{{}}' WHERE name = {key} AND value <> '{meta.DONE}'"
    done = 0 if progress is None else int(progress.split()[0])
    for number, step in enumerate(migration.steps[done:], done + 1):
        if there[step.table]:
            yield from step.statements(conn, db, there[step.table])
            yield record.format(f"{number} 0")
    yield record.format(meta.DONE)
