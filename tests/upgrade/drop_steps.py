"""Migration steps that no release needs yet. Move one to `store/migrations/migration.py` when a migration uses it."""

from dataclasses import dataclass
from typing import override

from sqlalchemy import Connection

from rowlock.store.migrations.migration import SchemaChange
from rowlock.store.sql_context import SqlContext


@dataclass
class DropColumn(SchemaChange):
    """Drops a column that no index uses."""

    name: str

    @override
    def statements(self, _conn: Connection, db: SqlContext, existing: set[str], _lock_wait_s: float) -> list[str]:
        if self.name not in existing:
            return []
        existing.remove(self.name)
        alter = f"ALTER TABLE {db.dialect.in_schema(db, self.table)}"
        return [f"{alter} DROP COLUMN {db.dialect.quoted(self.name)}{db.dialect.catalog.online_ddl.no_lock}"]


@dataclass
class DropTable(SchemaChange):
    """Drops a table. A new table needs a migration, but no step: it is created from `schema.py`, before the steps."""

    @override
    def statements(self, _conn: Connection, db: SqlContext, existing: set[str], _lock_wait_s: float) -> list[str]:
        existing.clear()
        return [f"DROP TABLE {db.dialect.in_schema(db, self.table)}"]
