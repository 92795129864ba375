"""Inspect and change the schema on SQLite."""

from collections.abc import Sequence
from typing import Any, ClassVar

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.store.dialects.catalog import CatalogHooks
from rowlock.store.dialects.context import DialectContext
from rowlock.store.dialects.ddl import Ddl, SQLiteDdl

# A key that names no columns refers to the primary key. `schema` is an attached file, and keys never leave theirs.
_FOREIGN_KEYS = """
SELECT :schema AS table_schema, t.name AS table_name, k.id AS key_id, t.name = :table COLLATE NOCASE AS is_to_itself,
       k.on_delete, NULL AS relatives, k."from" AS column_name,
       coalesce(k."to", (SELECT name FROM pragma_table_info(:table, :file) WHERE pk = k.seq + 1)) AS referred_name
  FROM {file}.sqlite_master t, pragma_foreign_key_list(t.name, :file) k
 WHERE t.type = 'table' AND k."table" = :table COLLATE NOCASE
 ORDER BY t.name, k.id, k.seq"""
_COLUMNS = text("""
SELECT name AS column_name, lower(type) AS column_type, hidden > 1 AS is_generated, 0 AS is_always_identity
  FROM pragma_table_xinfo(:table, :file) ORDER BY cid""")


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

    def foreign_keys_to(self, conn: Connection, schema: str | None, table: str) -> Sequence[Any]:
        file = schema or "main"
        statement = text(_FOREIGN_KEYS.format(file=conn.dialect.identifier_preparer.quote(file)))
        return conn.execute(statement, {"schema": schema, "file": file, "table": table}).all()

    def columns_of(self, conn: Connection, schema: str | None, table: str) -> Sequence[Any]:
        return conn.execute(_COLUMNS, {"file": schema or "main", "table": table}).all()

    def lock_migration(self, conn: Connection, db: DialectContext) -> None:
        """Do nothing: BEGIN IMMEDIATE has locked the file."""
