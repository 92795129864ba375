"""Move rows into an archive: lock, copy, delete, commit. Rows that can't be copied aren't deleted.

If the archive is in another database, the source's rows stay locked until the copy is committed, and are then deleted.
After a crash in between, a row is in both tables. The next sweep finds the copy, writes it again and deletes the row.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.retention.sql import delete_locked, key_of, lock_rows, rows_of
from rowlock.features.retention.sweep_lease import LEASE, SweepLease, renew
from rowlock.features.retention.tables import ArchiveTarget, SweptTable
from rowlock.store.connections.database import Database
from rowlock.store.dialects.time_columns import Key
from rowlock.store.dialects.time_zones import aware


class TargetFailed(Exception):  # noqa: N818 - named after the event
    """The archive's database rejected the copy, so nothing was deleted. `__cause__` is the database error."""


class Moved(NamedTuple):
    """How many rows were moved, and how many stay because the archive has another row with their key."""

    moved: int
    taken: int


def move(
    conn: Connection,
    db: Database,
    subject: SweptTable,
    branch: int,
    keys: Sequence[Key],
    lease: SweepLease,
    elsewhere: Database | None,
) -> Moved:
    """Move those rows that are still due. `elsewhere` is the archive's database, or None if it is the same one."""
    with db.transaction(conn):
        renew(conn, db, lease)
        locked = lock_rows(conn, db, subject, branch, keys)
        rows = rows_of(conn, db, subject, branch, locked) if locked else []
        if not rows:
            return Moved(0, 0)
        if elsewhere and (limit := db.dialect.connector.limit_silence(int(LEASE.total_seconds()), local=True)):
            conn.exec_driver_sql(limit)  # this transaction is idle during the copy
        try:
            taken = copy(conn, db, subject, rows) if elsewhere is None else elsewhere.run(copy, subject, rows)
        except DBAPIError as error:
            if elsewhere is None:
                raise
            raise TargetFailed from error
        finally:
            if elsewhere and (restore := db.dialect.connector.restore_limits):
                conn.exec_driver_sql(restore)
        gone = [key for key in (key_of(subject, row) for row in rows) if key not in taken]
        return Moved(delete_locked(conn, db, subject, gone) if gone else 0, len(taken))


def copy(conn: Connection, db: Database, subject: SweptTable, rows: Sequence[Any]) -> set[Key]:
    """Copy rows to the archive. Skip rows whose key conflicts with a different archived row, and return those keys."""
    archive = subject.archive
    assert archive is not None
    by_key = {key_of(subject, row): row for row in rows}
    with db.transaction(conn):
        taken = _replaced(conn, db, subject, archive, by_key)
        if new := [row for key, row in by_key.items() if key not in taken]:
            _insert(conn, db, archive, new)
    return taken


def _insert(conn: Connection, db: Database, archive: ArchiveTarget, rows: Sequence[Any]) -> None:
    """Insert copies of the rows. A time stays the same instant, also if only one of its two columns has a zone."""
    zones = db.dialect.time_zones
    parameters: dict[sa.Column[Any], Any] = {}
    copies: list[dict[str, Any]] = [{} for _ in rows]
    for column, target in archive.columns:
        values = [row._mapping[column] for row in rows]  # noqa: SLF001 - public
        has_other_type = zones.has_custom_type(target) and type(target.type) is not type(column.type)
        if has_other_type and zones.is_timestamp(column):
            values = [aware(value) or value for value in values]  # the type may take a naive time for local time
        if zones.is_timestamp(column) or zones.is_timestamp(target):
            parameters[target] = sa.bindparam(target.key, type_=zones.bind_type(target))
            values = [zones.bind_value(target, value) for value in values]
        for copied, value in zip(copies, values, strict=True):
            copied[target.key] = value
    conn.execute(sa.insert(archive.table).values(parameters), copies)


def _replaced(
    conn: Connection, db: Database, subject: SweptTable, archive: ArchiveTarget, rows: dict[Key, Any]
) -> set[Key]:
    """Delete copies left by an interrupted move. Return the keys that conflict with different archived rows."""
    targets = dict(archive.columns)
    assert subject.time is not None
    keys = tuple(targets[column] for column in subject.keys)
    named = SweptTable(archive.database, archive.table, subject.lifecycle, keys, None, None)
    there = conn.execute(sa.select(targets[subject.time], *keys).where(named.in_keys(db, list(rows)))).mappings().all()
    left = list[Key]()
    taken = set[Key]()
    source_keys = {_comparable(key): key for key in rows}
    for row in there:
        at = row[targets[subject.time]]
        archived_key = tuple(row[column] for column in keys)
        key = source_keys.get(_comparable(archived_key), archived_key)
        same = key in rows and _same_instant(rows[key]._mapping[subject.time], at)  # noqa: SLF001 - public
        left.append(key) if same else taken.add(key)
    if left:
        conn.execute(sa.delete(archive.table).where(named.in_keys(db, left)))
    return taken


def _comparable(key: Key) -> Key:
    """Return a key with aware times, because a naive time never equals an aware one."""
    return tuple(aware(part) or part for part in key)


def _same_instant(one: Any, other: Any) -> bool:
    """Return whether two times are within a second, because the columns may differ in precision and time zone."""
    first = aware(one)
    second = aware(other)
    if first is None or second is None:
        return one == other
    return abs(first - second) <= timedelta(seconds=1)
