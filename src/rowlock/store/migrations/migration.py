"""Online schema migrations, and their step types.

A process can die after a step but before recording its progress, so every step must be idempotent.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Column, Connection, inspect, text
from sqlalchemy.exc import DBAPIError
from typing_extensions import override

from rowlock.store.dialects.ddl import Index
from rowlock.store.dialects.online_ddl import MAX_WAIT_S
from rowlock.store.migrations import meta
from rowlock.store.sql_context import SqlContext


@dataclass
class SchemaChange(ABC):
    """One change to a table."""

    table: str

    @abstractmethod
    def statements(self, conn: Connection, db: SqlContext, there: set[str], /) -> list[str]:
        """Return the SQL that is left to run, given the table's `parts`. Update `there` to what it leaves."""

    def run(self, conn: Connection, db: SqlContext, _position: int, /) -> int | None:
        """Run the step, or its next chunk, from a position (initially 0). Return the next position, or None if done."""
        for statement in self.statements(conn, db, parts(conn, db, self.table)):
            conn.exec_driver_sql(statement)
        return None


@dataclass(frozen=True)
class Migration:
    """Steps that run once, in order. `name` has at most 50 characters.

    After a `breaking` migration, older Rowlock versions refuse the database. Otherwise a deploy can be rolled back.
    """

    name: str
    steps: Sequence[SchemaChange]
    breaking: bool = False

    @property
    def key(self) -> str:
        """The name of the `rowlock_meta` row that stores this migration's progress."""
        return (meta.BREAKING if self.breaking else meta.COMPATIBLE) + self.name

    def apply(self, conn: Connection, db: SqlContext) -> bool:
        """Run the remaining steps, inside `online_ddl.session`. Return False if another process finished them."""
        online, deadline = db.dialect.catalog.online_ddl, time.monotonic() + MAX_WAIT_S
        while True:
            try:
                # SQLite has no session lock. There, this transaction keeps two processes from doing the same step.
                with db.transaction(conn) if db.dialect.one_writer else nullcontext():
                    if (progress := meta.read(conn, db).get(self.key)) == meta.DONE:
                        return False
                    progress = "0 0" if progress is None else self._advance(conn, db, progress)
                    meta.write(conn, db, self.key, progress)
            except DBAPIError as error:
                busy = db.dialect.errors.is_transient(error)
                if not busy or time.monotonic() > deadline:
                    raise
                online.back_off(conn)
                continue
            if progress == meta.DONE:
                return True
            online.yield_to_writers(conn, db)
            deadline = time.monotonic() + MAX_WAIT_S

    def _advance(self, conn: Connection, db: SqlContext, progress: str) -> str:
        step, position = map(int, progress.split())
        if step == len(self.steps):
            return meta.DONE
        # Skip steps for missing tables. Those tables are created in their final form after the migrations.
        exists = db.dialect.catalog.has_table(conn, db, self.steps[step].table)
        reached = self.steps[step].run(conn, db, position) if exists else None
        return f"{step + 1} 0" if reached is None else f"{step} {reached}"


@dataclass
class AddColumn(SchemaChange):
    """Adds a column that is nullable or has a constant default."""

    column: Column[Any]

    @override
    def statements(self, _conn: Connection, db: SqlContext, there: set[str]) -> list[str]:
        if self.column.name in there:
            return []
        there.add(self.column.name)
        return [_alter(db, self.table, f"ADD COLUMN {db.dialect.catalog.definitions.column(self.column)}")]


@dataclass
class DropColumn(SchemaChange):
    """Drops a column that no index uses."""

    name: str

    @override
    def statements(self, _conn: Connection, db: SqlContext, there: set[str]) -> list[str]:
        if self.name not in there:
            return []
        there.remove(self.name)
        return [_alter(db, self.table, f"DROP COLUMN {db.dialect.quoted(self.name)}")]


@dataclass
class DropTable(SchemaChange):
    """Drops a table. A new table needs a migration, but no step: it is created from `schema.py`, after the steps."""

    @override
    def statements(self, _conn: Connection, db: SqlContext, there: set[str]) -> list[str]:
        there.clear()
        return [f"DROP TABLE {db.dialect.in_schema(db, self.table)}"]


@dataclass
class Backfill(SchemaChange):
    """Updates the rows that match `where`, a range of ids at a time. An updated row must no longer match."""

    assignments: str
    where: str
    batch_size: int = 1_000

    @override
    def statements(self, conn: Connection, db: SqlContext, _there: set[str]) -> list[str]:
        updates, position = list[str](), 0
        while len(ids := self._page(conn, db, position)) == self.batch_size:
            updates.append(self._update(db, f"BETWEEN {position + 1} AND {ids[-1]}"))
            position = ids[-1]
        return [*updates, self._update(db, f"> {position}")]  # also the rows that are added until the script runs

    @override
    def run(self, conn: Connection, db: SqlContext, position: int) -> int | None:
        if ids := self._page(conn, db, position):
            conn.execute(text(self._update(db, f"BETWEEN {ids[0]} AND {ids[-1]}")))
        return ids[-1] if len(ids) == self.batch_size else None

    def _page(self, conn: Connection, db: SqlContext, after: int) -> Sequence[int]:
        table = db.dialect.in_schema(db, self.table)
        page = f"SELECT id FROM {table} WHERE id > {after} ORDER BY id LIMIT {self.batch_size}"
        return conn.exec_driver_sql(page).scalars().all()

    def _update(self, db: SqlContext, ids: str) -> str:
        return f"UPDATE {db.dialect.in_schema(db, self.table)} SET {self.assignments} WHERE id {ids} AND ({self.where})"


@dataclass
class CreateIndex(SchemaChange):
    """Builds an index."""

    table: str = field(init=False)
    index: Index

    def __post_init__(self) -> None:
        self.table = self.index.table

    @override
    def statements(self, conn: Connection, db: SqlContext, there: set[str]) -> list[str]:
        # An interrupted build on PostgreSQL leaves an invalid index with this name.
        drop, catalog = DropIndex(self.table, self.index.name).statements(conn, db, there), db.dialect.catalog
        if not catalog.definitions.shape(self.index)[0]:
            return drop
        there.add(self.index.name)
        return drop + catalog.online_ddl.create_index(catalog.definitions.index(self.index))


@dataclass
class DropIndex(SchemaChange):
    """Drops an index."""

    name: str

    @override
    def statements(self, _conn: Connection, db: SqlContext, there: set[str]) -> list[str]:
        if self.name not in there:
            return []
        there.remove(self.name)
        return db.dialect.catalog.online_ddl.drop_index(db.dialect.in_schema(db, ""), self.table, self.name)


def parts(conn: Connection, db: SqlContext, table: str) -> set[str]:
    """Return the names of a table and of its columns, indexes and constraints, or nothing if it doesn't exist."""
    if not db.dialect.catalog.has_table(conn, db, table):
        return set()
    inspector = inspect(conn)
    kinds = inspector.get_columns, inspector.get_indexes, inspector.get_check_constraints
    return {table, *(str(each["name"]) for kind in kinds for each in kind(table, db.schema))}


def _alter(db: SqlContext, table: str, change: str) -> str:
    return f"ALTER TABLE {db.dialect.in_schema(db, table)} {change}{db.dialect.catalog.online_ddl.no_lock}"
