"""Online schema migrations, and their step types.

A process can die after a step but before recording its progress, so every step must be idempotent.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, override

from sqlalchemy import Column, Connection, func, inspect, select, text
from sqlalchemy.exc import DBAPIError

from rowlock.store import schema
from rowlock.store.dialects.base import Dialect
from rowlock.store.dialects.ddl import Index
from rowlock.store.dialects.online_ddl import MAX_WAIT_S
from rowlock.store.migrations import meta
from rowlock.store.sql_context import SqlContext, database_now

type Sql = str | Callable[[Dialect], str]
"""SQL that all databases understand, or a function that writes it for a dialect."""
MAX_TRIES = 5
"""Max tries of a statement that fails because another cluster node may be migrating at the same time."""


@dataclass
class SchemaChange(ABC):
    """One change to a table."""

    table: str

    @abstractmethod
    def statements(self, conn: Connection, db: SqlContext, existing: set[str], lock_wait_s: float, /) -> list[str]:
        """Return the SQL that is left to run. Update `existing`, from `table_parts`, as if that SQL had run."""

    def run(self, conn: Connection, db: SqlContext, _position: int, lock_wait_s: float, /) -> int | None:
        """Run the step, or its next chunk, from a position (initially 0). Return the next position, or None if done."""
        for statement in self.statements(conn, db, table_parts(conn, db, self.table), lock_wait_s):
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

    def apply(self, conn: Connection, db: SqlContext, lock_wait_s: float) -> bool:
        """Run the remaining steps, inside `online_ddl.session`. Return False if another process finished them."""
        while True:
            progress = with_retries(conn, db, lambda conn, db: self._run_next(conn, db, lock_wait_s), lock_wait_s)
            if progress is None:
                return False
            if progress == meta.DONE:
                return True
            db.dialect.catalog.online_ddl.yield_to_writers(conn, db)

    def _run_next(self, conn: Connection, db: SqlContext, lock_wait_s: float) -> str | None:
        """Run the next step or chunk, and return the recorded progress. Return None if it was done already."""
        # SQLite has no session lock. There, this transaction keeps two processes from doing the same step.
        with nullcontext() if db.dialect.has_server else db.transaction(conn):
            progress = meta.read(conn, db).get(self.key)
            if progress == meta.DONE:
                return None
            if progress is None:
                progress = self._begin(conn, db, lock_wait_s)
            else:
                progress = self._advance(conn, db, progress, lock_wait_s)
            meta.write(conn, db, self.key, progress)
            return progress

    def _begin(self, conn: Connection, db: SqlContext, lock_wait_s: float) -> str:
        """Mark the migration as begun, and run its first step. Remove the mark if that fails without a change.

        The mark comes first, so that an older version never accepts tables that a killed process has changed. For the
        same reason, the mark of an earlier run stays.
        """
        if not self.steps:
            return meta.DONE
        table = self.steps[0].table
        before = table_parts(conn, db, table)
        meta.write(conn, db, self.key, meta.BEGUN)
        try:
            return self._advance(conn, db, meta.BEGUN, lock_wait_s)
        except Exception:
            with suppress(DBAPIError):  # in doubt, the mark stays
                if not conn.invalidated and table_parts(conn, db, table) == before:
                    conn.exec_driver_sql(meta.unmark(self.key))
            raise

    def _advance(self, conn: Connection, db: SqlContext, progress: str, lock_wait_s: float) -> str:
        step, position = map(int, progress.split())
        if step == len(self.steps):
            return meta.DONE
        # An upgrade that skips releases never creates a table that one of them added, and a later one dropped.
        exists = db.dialect.catalog.has_table(conn, db, self.steps[step].table)
        reached = self.steps[step].run(conn, db, position, lock_wait_s) if exists else None
        return f"{step + 1} 0" if reached is None else f"{step} {reached}"


@dataclass
class AddColumn(SchemaChange):
    """Adds a column that is nullable or has a constant default."""

    column: Column[Any]

    @override
    def statements(self, _conn: Connection, db: SqlContext, existing: set[str], _lock_wait_s: float) -> list[str]:
        if self.column.name in existing:
            return []
        existing.add(self.column.name)
        catalog = db.dialect.catalog
        column = catalog.definitions.added_column(self.column)
        return [f"ALTER TABLE {db.dialect.in_schema(db, self.table)} ADD COLUMN {column}{catalog.online_ddl.no_lock}"]


@dataclass
class Backfill(SchemaChange):
    """Updates the rows that match `where`, a range of ids at a time. An updated row must no longer match."""

    assignments: Sql
    where: Sql
    batch_size: int = 1_000

    @override
    def statements(self, conn: Connection, db: SqlContext, _existing: set[str], _lock_wait_s: float) -> list[str]:
        if not db.dialect.catalog.has_table(conn, db, self.table):  # the script creates it
            return [self._update(db, "> 0")]
        updates = list[str]()
        position = 0
        while len(ids := self._page(conn, db, position)) == self.batch_size:
            updates.append(self._update(db, f"BETWEEN {position + 1} AND {ids[-1]}"))
            position = ids[-1]
        return [*updates, self._update(db, f"> {position}")]  # also the rows that are added until the script runs

    @override
    def run(self, conn: Connection, db: SqlContext, position: int, _lock_wait_s: float) -> int | None:
        if ids := self._page(conn, db, position):
            conn.execute(text(self._update(db, f"BETWEEN {ids[0]} AND {ids[-1]}")))
        return ids[-1] if len(ids) == self.batch_size else None

    def _page(self, conn: Connection, db: SqlContext, after: int) -> Sequence[int]:
        table = db.dialect.in_schema(db, self.table)
        page = f"SELECT id FROM {table} WHERE id > {after} ORDER BY id LIMIT {self.batch_size}"
        return conn.exec_driver_sql(page).scalars().all()

    def _update(self, db: SqlContext, ids: str) -> str:
        assignments = _written(self.assignments, db)
        where = _written(self.where, db)
        return f"UPDATE {db.dialect.in_schema(db, self.table)} SET {assignments} WHERE id {ids} AND ({where})"


@dataclass
class CreateIndex(SchemaChange):
    """Builds an index."""

    table: str = field(init=False)
    index: Index

    def __post_init__(self) -> None:
        self.table = self.index.table

    @override
    def statements(self, conn: Connection, db: SqlContext, existing: set[str], lock_wait_s: float) -> list[str]:
        # An interrupted build on PostgreSQL leaves an invalid index with this name.
        drop = DropIndex(self.table, self.index.name).statements(conn, db, existing, lock_wait_s)
        catalog = db.dialect.catalog
        if not catalog.definitions.shape(self.index)[0]:
            return drop
        existing.add(self.index.name)
        return drop + catalog.online_ddl.create_index(catalog.definitions.index(self.index), lock_wait_s)


@dataclass
class DropIndex(SchemaChange):
    """Drops an index."""

    name: str

    @override
    def statements(self, _conn: Connection, db: SqlContext, existing: set[str], lock_wait_s: float) -> list[str]:
        if self.name not in existing:
            return []
        existing.remove(self.name)
        prefix = db.dialect.in_schema(db, "")
        return db.dialect.catalog.online_ddl.drop_index(prefix, self.table, self.name, lock_wait_s)


def with_retries[T](
    conn: Connection, db: SqlContext, work: Callable[[Connection, SqlContext], T], lock_wait_s: float
) -> T:
    """Run a part of an upgrade. Try again if it gets no lock in `lock_wait_s`, or if a cluster interrupts it."""
    online = db.dialect.catalog.online_ddl
    deadline = time.monotonic() + max(MAX_WAIT_S, lock_wait_s)
    lost_races = 0
    while True:
        began_at = time.monotonic()
        try:
            for statement in online.limit_lock_wait(_within_leases(conn, db, lock_wait_s)):
                conn.exec_driver_sql(statement)
            return work(conn, db)
        except DBAPIError as error:
            if db.dialect.errors.is_transient(error):
                if time.monotonic() >= deadline:
                    raise
                blocked_s = min(lock_wait_s, time.monotonic() - began_at)
                online.back_off(conn, blocked_s)
            else:
                lost_races += 1
                if lost_races >= MAX_TRIES or not db.dialect.catalog.lost_migration_race(conn, db, error):
                    raise
                online.back_off(conn)


def _within_leases(conn: Connection, db: SqlContext, lock_wait_s: float) -> float:
    """Shorten a lock wait to half of the time until the next lease expires, but not below the default.

    Renewals wait behind a step that waits for its lock. Without them, running jobs would run again.
    """
    default_s = db.dialect.catalog.online_ddl.lock_wait_s
    if lock_wait_s <= default_s or not db.dialect.catalog.has_table(conn, db, schema.job.name):
        return lock_wait_s
    now = database_now(conn, db)
    expiry = schema.job.c.lease_expires_at
    next_expiry = conn.scalar(select(func.min(expiry)).where(text("state = 'running'"), expiry > now))
    if next_expiry is None:
        return lock_wait_s
    safe_s = max(default_s, (next_expiry - now).total_seconds() / 2)
    return min(lock_wait_s, safe_s)


def table_parts(conn: Connection, db: SqlContext, table: str) -> set[str]:
    """Return the names of a table and of its columns, indexes and constraints, or nothing if it doesn't exist."""
    if not db.dialect.catalog.has_table(conn, db, table):
        return set()
    inspector = inspect(conn)
    kinds = inspector.get_columns, inspector.get_indexes, inspector.get_check_constraints
    return {table, *(str(each["name"]) for kind in kinds for each in kind(table, db.schema))}


def _written(sql: Sql, db: SqlContext) -> str:
    return sql if isinstance(sql, str) else sql(db.dialect)
