"""Move rows into an archive: lock, copy, delete, commit. Rows that can't be copied aren't deleted.

If the archive is in another database, the source's rows stay locked until the copy is committed, and are then deleted.
After a crash in between, a row is in both tables. The next sweep finds the copy, writes it again and deletes the row.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.retention.sql import delete_held, hold, key_of, rows_of
from rowlock.features.retention.sweep_lease import LEASE, SweepLease, renew
from rowlock.features.retention.tables import ArchiveTarget, SweptTable
from rowlock.store.connections.database import Database
from rowlock.store.dialects.time_columns import Key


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
    turn: SweepLease,
    elsewhere: Database | None,
) -> Moved:
    """Move those rows that are still due. `elsewhere` is the archive's database, or None if it is the same one."""
    with db.transaction(conn):
        renew(conn, db, turn)
        held = hold(conn, db, subject, branch, keys)
        rows = rows_of(conn, db, subject, branch, held) if held else []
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
        return Moved(delete_held(conn, db, subject, gone) if gone else 0, len(taken))


def copy(conn: Connection, db: Database, subject: SweptTable, rows: Sequence[Any]) -> set[Key]:
    """Copy rows to the archive. Skip rows whose key conflicts with a different archived row, and return those keys."""
    archive = subject.archive
    assert archive is not None
    by_key = {key_of(subject, row): row for row in rows}
    with db.transaction(conn):
        taken = _replaced(conn, db, subject, archive, by_key)
        values = [
            {target.key: row._mapping[column] for column, target in archive.columns}  # noqa: SLF001 - public
            for key, row in by_key.items()
            if key not in taken
        ]
        if values:
            conn.execute(sa.insert(archive.table), values)
    return taken


def _replaced(
    conn: Connection, db: Database, subject: SweptTable, archive: ArchiveTarget, rows: dict[Key, Any]
) -> set[Key]:
    """Delete copies left by an interrupted move. Return the keys that conflict with different archived rows."""
    targets = dict(archive.columns)
    assert subject.time is not None
    keys = tuple(targets[column] for column in subject.keys)
    named = SweptTable(archive.database, archive.table, subject.lifecycle, keys, None, None)
    there = conn.execute(sa.select(targets[subject.time], *keys).where(named.in_keys(db, list(rows)))).mappings().all()
    left, taken = list[Key](), set[Key]()
    for row in there:
        at, key = row[targets[subject.time]], tuple(row[column] for column in keys)
        same = key in rows and _same_instant(rows[key]._mapping[subject.time], at)  # noqa: SLF001 - public
        left.append(key) if same else taken.add(key)
    if left:
        conn.execute(sa.delete(archive.table).where(named.in_keys(db, left)))
    return taken


def _same_instant(one: Any, other: Any) -> bool:
    """Return whether two times are within a second, because the columns may differ in precision and time zone."""
    if not (isinstance(one, datetime) and isinstance(other, datetime)):
        return one == other
    one, other = (each.replace(tzinfo=UTC) if each.tzinfo is None else each for each in (one, other))
    return abs(one - other) <= timedelta(seconds=1)
