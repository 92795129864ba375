"""Create Rowlock's tables quickly, for tests that aren't about migrations.

A server's first database is migrated normally, and the resulting DDL is replayed for the others (50 ms instead of
380 on MariaDB). On SQLite the first file is copied (2 ms instead of 80). Most tests on a server find their tables
prepared by support/reuse.py.
"""

import re
import secrets
import sqlite3
from collections.abc import Callable
from contextlib import closing

import sqlalchemy as sa

from support.databases import Citus, Database, SQLite
from support.ids import restart_ids

ANY_TABLE = {
    "postgresql": "SELECT 1 FROM pg_tables WHERE schemaname NOT IN ('pg_catalog', 'information_schema') LIMIT 1",
    "mariadb": "SHOW TABLES",
    "mysql": "SHOW TABLES",
}
META = "INSERT INTO rowlock_meta (name, value) VALUES (:name, :value)"
_files: list[bytes] = []  # a migrated SQLite file, once there is one


def migrate(database: Database, migration: Callable[[], object], *, ids_from_one: bool = False) -> None:
    """Migrate `database`, using the cached schema if it is empty. Its ids then begin as support/ids.py says."""
    database.is_migrated = True
    if database.prepared_tables:
        database.prepared_tables = frozenset()
    elif isinstance(database, SQLite):
        _migrate_file(database, migration, [] if ids_from_one else restart_ids("sqlite"))
    else:
        _migrate_on_server(database, migration, [] if ids_from_one else restart_ids(database.dialect))


def _migrate_on_server(database: Database, migration: Callable[[], object], first_ids: list[str]) -> None:
    server = database.server
    assert server
    with database.connect() as conn:
        empty = not conn.exec_driver_sql(ANY_TABLE[database.dialect]).all()
        if empty and server.tables:
            for statement in [*server.tables, *first_ids]:
                conn.exec_driver_sql(statement)
            conn.execute(sa.text(META), {"name": "installation", "value": new_installation()})
            return
    if empty:
        server.tables = _noted(database, migration)
        with database.connect() as conn:
            for statement in first_ids:
                conn.exec_driver_sql(statement)
    else:
        migration()


def drop_prepared(database: Database) -> None:
    """Drop the prepared tables for a test that starts without a migration."""
    if database.prepared_tables:
        with database.connect() as conn:
            database.drop_tables(conn, database.prepared_tables)
        database.prepared_tables = frozenset()


def new_installation() -> str:
    return secrets.token_hex(16)


def _migrate_file(database: SQLite, migration: Callable[[], object], first_ids: list[str]) -> None:
    path = database.path
    if path.exists() and path.stat().st_size:
        migration()
        return
    is_copy = bool(_files)
    if is_copy:
        path.write_bytes(_files[0])
    else:
        migration()
        # A copy is read, not the file itself: to close it would drop all locks that this process has on it, and the
        # next worker to leave would take away the log that the process still reads.
        copy = path.with_name("migrated.db")
        with closing(sqlite3.connect(path)) as conn, closing(sqlite3.connect(copy)) as target:
            conn.backup(target)
        _files.append(copy.read_bytes())
        copy.unlink()
    with closing(sqlite3.connect(path, isolation_level=None)) as conn:
        conn.execute("PRAGMA synchronous = OFF")
        if is_copy:
            conn.execute("UPDATE rowlock_meta SET value = ? WHERE name = 'installation'", (new_installation(),))
        for statement in first_ids:
            conn.execute(statement)


def _noted(database: Database, migration: Callable[[], object]) -> list[str]:
    """Migrate, and return statements that recreate the tables and fill rowlock_meta."""
    made: list[str] = []

    def note(_conn: object, _cursor: object, sql: str, *_: object) -> None:
        if re.match(r"\s*(CREATE|ALTER)\b", sql):
            made.append(sql)

    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    try:
        migration()
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", note)
    engine = sa.create_engine(database.sync_url, poolclass=sa.NullPool)
    with engine.connect() as conn:
        if database.dialect in {
            "mariadb",
            "mysql",
        }:  # creating the final tables is faster than replaying each step
            names = conn.exec_driver_sql("SHOW TABLES").scalars().all()
            made = [conn.exec_driver_sql(f"SHOW CREATE TABLE {name}").one()[1] for name in names]
            made = [re.sub(r" AUTO_INCREMENT=\d+", "", one).replace("%", "%%") for one in made]
        rows = conn.exec_driver_sql("SELECT name, value FROM rowlock_meta WHERE name <> 'installation'").all()
    values = ", ".join(f"('{name}', '{value}')" for name, value in rows)
    fill = f"INSERT INTO rowlock_meta (name, value) VALUES {values}"
    in_one_message = database.dialect == "postgresql" and not isinstance(database, Citus)
    return ["; ".join([*made, fill])] if in_one_message else [*made, fill]
