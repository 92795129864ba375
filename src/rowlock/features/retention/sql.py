"""Find expired rows and delete them.

A row can be replayed, changed or locked after it was found. So the DELETE repeats every condition, using the time at
which the rows were locked.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy import ColumnElement
from sqlalchemy.engine import Connection

from rowlock.features.retention.sweep_lease import SweepLease, renew
from rowlock.features.retention.tables import SweptTable
from rowlock.store import failed_attempts, schema
from rowlock.store.connections.database import Database
from rowlock.store.dialects.time_columns import Key
from rowlock.store.sql_context import SqlContext, database_now

BATCH = 500
"""The most rows that a guard or an archive gets at once."""
PAGE_SIZE = 5_000
"""The number of keys per query. It is large, because without an index each query scans the whole table."""


class Cursor(NamedTuple):
    """A pagination cursor: the last row's raw timestamp, and its key if known."""

    at: Any
    key: Key | None


class KeyPage(NamedTuple):
    """One page of expired rows, oldest first: their primary keys, and their raw timestamps in `times`."""

    keys: list[Key]
    times: list[Any]
    full: bool
    """Whether more rows may follow."""

    def cursor_after(self, number: int) -> Cursor:
        """Return the cursor after the first `number` rows, where the next query begins."""
        return Cursor(self.times[number - 1], self.keys[number - 1])


def find_due(
    conn: Connection, db: SqlContext, subject: SweptTable, branch: int, after: Cursor | None, limit: int = PAGE_SIZE
) -> KeyPage:
    """Return the oldest expired rows that match `subject.branches[branch]`, after the cursor `after`.

    Takes no locks.
    """
    time = subject.time
    assert time is not None
    due = _due(db, subject, branch, database_now(conn, db))
    if after is not None:
        due += _after_cursor(db, subject, after)
    labels = [column.label(f"rl_key{n}") for n, column in enumerate(subject.keys)]
    rows = conn.execute(
        sa.select(db.dialect.time_columns.as_cursor(time).label("rl_time"), *labels)
        .where(*due)
        .order_by(time, *subject.keys)
        .limit(limit)
    ).all()
    # This runs on the worker's event loop, and reading columns by name takes several times as long.
    return KeyPage([tuple(row[1:]) for row in rows], [row[0] for row in rows], len(rows) == limit)


def last_job_id(conn: Connection, _db: SqlContext) -> int | None:
    """Return the highest job id, or None if there is no job."""
    return conn.scalar(sa.select(sa.func.max(schema.job.c.id)))


def rows_of(conn: Connection, db: SqlContext, subject: SweptTable, branch: int, keys: Sequence[Key]) -> list[Any]:
    """Return the rows with these keys that are still expired, with all columns, oldest first."""
    assert subject.time is not None
    due = _due(db, subject, branch, database_now(conn, db))
    statement = sa.select(subject.table).where(*subject.these(db, keys, due)).order_by(subject.time, *subject.keys)
    return list(conn.execute(statement))


def key_of(subject: SweptTable, row: Any) -> Key:
    """Return the primary key of a row that `rows_of` returned."""
    return tuple(row._mapping[column] for column in subject.keys)  # noqa: SLF001 - public, in spite of its name


def remove(
    conn: Connection, db: Database, subject: SweptTable, branch: int, keys: Sequence[Key], lease: SweepLease
) -> int:
    """Delete those rows that are still due and that nobody else has locked. Return how many.

    Raises `SweepLeaseLost`, and the database's errors. Then nothing was deleted.
    """
    with db.transaction(conn):
        renew(conn, db, lease)
        locked = lock_rows(conn, db, subject, branch, keys)
        if not locked:
            return 0
        due = _due(db, subject, branch, database_now(conn, db))
        if subject.table is schema.job:  # a job that was replayed after it was found must keep its steps
            locked = [
                tuple(row) for row in conn.execute(sa.select(*subject.keys).where(*subject.these(db, locked, due)))
            ]
            if not locked:
                return 0
        ids = [key[0] for key in locked]
        if subject.table is schema.job:
            for feature in db.features:
                feature.before_delete(conn, db, ids)
        gone = conn.execute(sa.delete(subject.table).where(*subject.these(db, locked, due))).rowcount
        if gone and subject.table is schema.job:
            failed_attempts.delete_of(conn, db, ids)
        for feature in db.features:
            if subject.table in feature.tables:
                feature.after_expiry(conn, db, subject.table, ids)
        return gone


def lock_rows(conn: Connection, db: SqlContext, subject: SweptTable, branch: int, keys: Sequence[Key]) -> list[Key]:
    """Lock the rows that still match the policy's filters, skipping locked rows. Return their keys."""
    if not db.dialect.has_server:  # the transaction already holds SQLite's write lock
        return list(keys)
    still = [*subject.branches[branch], *subject.when]
    statement = sa.select(*subject.keys).where(*subject.these(db, keys, still)).with_for_update(skip_locked=True)
    return [tuple(row) for row in conn.execute(statement)]


def delete_locked(conn: Connection, db: SqlContext, subject: SweptTable, keys: Sequence[Key]) -> int:
    """Delete rows that this transaction has locked and checked."""
    return conn.execute(sa.delete(subject.table).where(subject.in_keys(db, keys))).rowcount


def count_due(conn: Connection, db: SqlContext, subject: SweptTable) -> int:
    """Return how many rows a sweep would delete now."""
    now = database_now(conn, db)
    total = 0
    for branch in range(len(subject.branches)):
        statement = sa.select(sa.func.count()).select_from(subject.table).where(*_due(db, subject, branch, now))
        total += conn.execute(statement).scalar_one()
    return total


def next_due(conn: Connection, db: SqlContext, subject: SweptTable) -> Any:
    """Return the timestamp of the oldest row that hasn't expired yet, or None."""
    time = subject.time
    assert time is not None
    assert subject.window is not None
    now = database_now(conn, db)
    old = subject.old(db, now)[0]
    found: list[Any] = []
    for fixed in subject.branches:
        statement = sa.select(time).where(*fixed, *subject.when, sa.not_(old)).order_by(time).limit(1)
        found += list(conn.execute(statement).scalars())
    return min(found, default=None)


def _due(db: SqlContext, subject: SweptTable, branch: int, now: datetime) -> list[ColumnElement[bool]]:
    return [*subject.branches[branch], *subject.when, *subject.old(db, now)]


def _after_cursor(db: SqlContext, subject: SweptTable, after: Cursor) -> list[ColumnElement[bool]]:
    """Return the keyset pagination conditions for rows after the cursor. The first allows an index range scan."""
    time = subject.time
    assert time is not None
    at = db.dialect.time_columns.from_cursor(time, after.at)
    if after.key is None:
        return [time >= at]
    values = [db.dialect.time_zones.parameter(c, value) for c, value in zip(subject.keys, after.key, strict=True)]
    further = sa.tuple_(*subject.keys) > sa.tuple_(*values) if len(values) > 1 else subject.keys[0] > values[0]
    return [time >= at, sa.or_(time > at, further)]


PAGES = 200
"""The number of SQLite pages that one vacuum step frees. It holds the write lock for a few milliseconds."""


def reclaim(conn: Connection, db: SqlContext) -> tuple[int, bool]:
    """Give unused pages back to the file system. Return how many bytes, and whether there are more."""
    if db.dialect.has_server:
        return 0, False
    with db.transaction(conn):
        return db.dialect.time_columns.reclaim(conn, PAGES)
