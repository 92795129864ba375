"""Write an upgrade as a script for psql, mysql or sqlite3, for `rowlock migrate --sql`.

The script records its progress as `Migration.apply` does. So after an error, `migrate` or a new script continues it.
"""

from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import Connection

from rowlock.store import schema
from rowlock.store.migrations import meta, objects
from rowlock.store.migrations.migration import Migration, table_parts
from rowlock.store.qualify import qualified
from rowlock.store.sql_context import SqlContext

_ADVICE = "-- Run this once, outside of a transaction. If it stops, print it again to get the rest."
_WAY_BACK = "-- If it stops before the first step has changed anything, this lets the older version start again:"


def upgrade(
    conn: Connection, db: SqlContext, pending: Sequence[Migration], final: Mapping[str, str], lock_wait_s: float
) -> list[str]:
    """Return the script's parts. `final` is the DDL of the whole schema, by name. This only reads the database."""
    online = db.dialect.catalog.online_ddl
    tables = {*schema.metadata.tables, *(step.table for each in pending for step in each.steps)}
    existing = {table: table_parts(conn, db, table) for table in tables}
    statements = list(_new_tables(conn, db, existing)) if pending else []
    for each in pending:
        statements += _migration(conn, db, each, existing, lock_wait_s)
    if repairs := {name: ddl for name, ddl in final.items() if not any(name in names for names in existing.values())}:
        statements += online.limit_lock_wait(lock_wait_s) + objects.with_rights(db, repairs)
    if not statements:
        return ["-- Rowlock's tables are up to date."]
    return [_ADVICE, *online.script_start(lock_wait_s), *(f"{qualified(db, statement)};" for statement in statements)]


def _new_tables(conn: Connection, db: SqlContext, existing: Mapping[str, set[str]]) -> Iterator[str]:
    for table in objects.missing_tables(conn, db):
        created = objects.statements(db, [table])
        existing[table].update(created, db.dialect.catalog.definitions.column_names(schema.metadata.tables[table]))
        yield from objects.with_rights(db, created)


def _migration(
    conn: Connection, db: SqlContext, migration: Migration, existing: Mapping[str, set[str]], lock_wait_s: float
) -> Iterator[str]:
    key = meta.literal(migration.key)
    progress = meta.read(conn, db).get(migration.key)
    if progress is None:  # this fails in a script that has run before, which then changes nothing
        yield f"INSERT INTO rowlock_meta (name, value) VALUES ({key}, '{meta.BEGUN}')"
        if migration.breaking:  # a script can't handle its own errors
            yield f"{_WAY_BACK}\n-- {qualified(db, meta.unmark(migration.key))}"
    record = f"UPDATE rowlock_meta SET value = '{{}}' WHERE name = {key} AND value <> '{meta.DONE}'"
    done = 0 if progress is None else int(progress.split()[0])
    for number, step in enumerate(migration.steps[done:], done + 1):
        if existing[step.table]:
            yield from db.dialect.catalog.online_ddl.limit_lock_wait(lock_wait_s)
            yield from step.statements(conn, db, existing[step.table], lock_wait_s)
            yield record.format(f"{number} 0")
    yield record.format(meta.DONE)
