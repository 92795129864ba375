"""Rowlock's tables in a test's empty database at once, where a test does not look at how they are made.

The first database of a server is migrated for real, and what came of it is noted as SQL; the next ones get that in one
go. Measured here: a migration takes 380 ms on MariaDB, where each step commits, and this 50 ms. On SQLite the first
file is copied, which takes 2 ms instead of 80.
"""

from __future__ import annotations

import re
import secrets
import sqlite3
from collections.abc import Callable
from contextlib import closing

import sqlalchemy as sa

from support.databases import Database, SQLite

ANY_TABLE = {
    "postgresql": "SELECT 1 FROM pg_tables WHERE schemaname NOT IN ('pg_catalog', 'information_schema') LIMIT 1",
    "mariadb": "SHOW TABLES",
    "mysql": "SHOW TABLES",
}
META = "INSERT INTO rowlock_meta (name, value) VALUES (:name, :value)"
_files: list[bytes] = []  # a migrated SQLite file, once there is one


def migrate(database: Database, migration: Callable[[], object]) -> None:
    """What `migration` does to `database`; on an empty one the short way, if there is one."""
    if isinstance(database, SQLite):
        _migrate_file(database, migration)
        return
    server = database.server
    assert server
    engine = sa.create_engine(database.sync_url, poolclass=sa.NullPool)
    with engine.begin() as conn:
        empty = not conn.exec_driver_sql(ANY_TABLE[database.dialect]).all()
        if empty and server.tables:
            for statement in server.tables:
                conn.exec_driver_sql(statement)
            conn.execute(sa.text(META), {"name": "installation", "value": secrets.token_hex(16)})
            return
    if empty:
        server.tables = _noted(database, migration)
    else:
        migration()


def _migrate_file(database: SQLite, migration: Callable[[], object]) -> None:
    path = database.path
    if path.exists() and path.stat().st_size:
        migration()
    elif _files:
        path.write_bytes(_files[0])
        with closing(sqlite3.connect(path, isolation_level=None)) as conn:
            conn.execute("PRAGMA synchronous = OFF")
            conn.execute("UPDATE rowlock_meta SET value = ? WHERE name = 'installation'", (secrets.token_hex(16),))
    else:
        migration()
        # A copy is read, not the file itself: to close it would drop all locks that this process has on it, and the
        # next worker to leave would take away the log that the process still reads.
        copy = path.with_name("migrated.db")
        with closing(sqlite3.connect(path)) as conn, closing(sqlite3.connect(copy)) as target:
            conn.backup(target)
        _files.append(copy.read_bytes())
        copy.unlink()


def _noted(database: Database, migration: Callable[[], object]) -> list[str]:
    """Migrates, and answers the statements by which the same tables are made: the last of them fill rowlock_meta."""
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
        }:  # each of the steps rebuilds or commits; the tables as they are now do not
            names = conn.exec_driver_sql("SHOW TABLES").scalars().all()
            made = [conn.exec_driver_sql(f"SHOW CREATE TABLE {name}").one()[1] for name in names]
            made = [re.sub(r" AUTO_INCREMENT=\d+", "", one).replace("%", "%%") for one in made]
        rows = conn.exec_driver_sql("SELECT name, value FROM rowlock_meta WHERE name <> 'installation'").all()
    values = ", ".join(f"('{name}', '{value}')" for name, value in rows)
    fill = f"INSERT INTO rowlock_meta (name, value) VALUES {values}"
    return [*made, fill] if database.dialect in {"mariadb", "mysql"} else ["; ".join([*made, fill])]
