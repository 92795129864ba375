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
    def run(self, conn: Connection, db: SqlContext, position: int, /) -> int | None:
        """Run the step, or its next chunk, from `position` (initially 0). Return the next position, or None if done."""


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
    def run(self, conn: Connection, db: SqlContext, _position: int) -> None:
        if not _has_column(conn, db, self.table, self.column.name):
            _alter(conn, db, self.table, f"ADD COLUMN {db.dialect.catalog.definitions.column(self.column)}")


@dataclass
class DropColumn(SchemaChange):
    """Drops a column that no index uses."""

    name: str

    @override
    def run(self, conn: Connection, db: SqlContext, _position: int) -> None:
        if _has_column(conn, db, self.table, self.name):
            _alter(conn, db, self.table, f"DROP COLUMN {db.dialect.quoted(self.name)}")


@dataclass
class DropTable(SchemaChange):
    """Drops a table. New tables need no step: they are created from `schema.py`, after the migrations."""

    @override
    def run(self, conn: Connection, db: SqlContext, _position: int) -> None:
        conn.exec_driver_sql(f"DROP TABLE {db.dialect.in_schema(db, self.table)}")


@dataclass
class Backfill(SchemaChange):
    """Updates the rows that match `where`, a range of ids at a time. An updated row must no longer match."""

    assignments: str
    where: str
    batch_size: int = 1_000

    @override
    def run(self, conn: Connection, db: SqlContext, position: int) -> int | None:
        table = db.dialect.in_schema(db, self.table)
        page = f"SELECT id FROM {table} WHERE id > {position} ORDER BY id LIMIT {self.batch_size}"
        ids: Sequence[int] = conn.exec_driver_sql(page).scalars().all()
        if ids:
            rows = f"id BETWEEN {ids[0]} AND {ids[-1]} AND ({self.where})"
            conn.execute(text(f"UPDATE {table} SET {self.assignments} WHERE {rows}"))
        return ids[-1] if len(ids) == self.batch_size else None


@dataclass
class CreateIndex(SchemaChange):
    """Builds an index."""

    table: str = field(init=False)
    index: Index

    def __post_init__(self) -> None:
        self.table = self.index.table

    @override
    def run(self, conn: Connection, db: SqlContext, _position: int) -> None:
        # An interrupted build on PostgreSQL leaves an invalid index with this name.
        DropIndex(self.index.table, self.index.name).run(conn, db, 0)
        if db.dialect.catalog.definitions.shape(self.index)[0]:
            db.dialect.catalog.online_ddl.create_index(conn, db.dialect.catalog.definitions.index(self.index))


@dataclass
class DropIndex(SchemaChange):
    """Drops an index."""

    name: str

    @override
    def run(self, conn: Connection, db: SqlContext, _position: int) -> None:
        if any(index["name"] == self.name for index in inspect(conn).get_indexes(self.table, db.schema)):
            db.dialect.catalog.online_ddl.drop_index(conn, db.dialect.in_schema(db, ""), self.table, self.name)


def _has_column(conn: Connection, db: SqlContext, table: str, name: str) -> bool:
    return any(column["name"] == name for column in inspect(conn).get_columns(table, db.schema))


def _alter(conn: Connection, db: SqlContext, table: str, change: str) -> None:
    conn.exec_driver_sql(
        f"ALTER TABLE {db.dialect.in_schema(db, table)} {change}{db.dialect.catalog.online_ddl.no_lock}"
    )
