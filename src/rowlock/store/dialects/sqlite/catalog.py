"""Inspect and change the schema on SQLite."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from sqlalchemy.engine import Connection

from rowlock.store.dialects.catalog import CatalogHooks
from rowlock.store.dialects.ddl import Ddl, SQLiteDdl
from rowlock.store.types import DialectContext


class SQLiteCatalog(CatalogHooks):
    """`dialect.catalog` for SQLite."""

    definitions: ClassVar[Ddl] = SQLiteDdl()
    transactional_ddl: ClassVar[bool] = True
    has_schemas: ClassVar[bool] = False

    def next_ids(self, conn: Connection, db: DialectContext, tables: Sequence[str]) -> dict[str, int]:
        used = [f"SELECT '{table}', coalesce(max(id), 0) FROM {table}" for table in tables]
        rows = " UNION ALL ".join(["SELECT name, seq FROM sqlite_sequence", *used])
        return {row[0]: row[1] for row in conn.exec_driver_sql(f"SELECT name, max(seq) + 1 FROM ({rows}) GROUP BY 1")}

    def skip_ids(self, conn: Connection, db: DialectContext, table: str, highest: int) -> None:
        conn.exec_driver_sql("DELETE FROM sqlite_sequence WHERE name = ?", (table,))
        conn.exec_driver_sql("INSERT INTO sqlite_sequence (name, seq) VALUES (?, ?)", (table, highest))

    def existing_tables(self, conn: Connection, db: DialectContext, tables: Sequence[str]) -> set[str]:
        return set(conn.exec_driver_sql("SELECT name FROM sqlite_master WHERE type = 'table'").scalars()) & {*tables}

    def indexes_and_checks(self, conn: Connection, db: DialectContext, tables: Sequence[str]) -> set[str]:
        return set(conn.exec_driver_sql("SELECT name FROM sqlite_master WHERE type = 'index'").scalars())

    def lock_migration(self, conn: Connection, db: DialectContext) -> None:
        """Do nothing: BEGIN IMMEDIATE has locked the file."""
