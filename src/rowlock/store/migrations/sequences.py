"""Find id sequences that are behind their rows. Logical replication, for example, copies rows but no sequences."""

from __future__ import annotations

from sqlalchemy import Connection, func, select

from rowlock.store import schema
from rowlock.store.sql_context import SqlContext

_MAX_VALID_ID = 2**62
"""Higher ids are ignored. They come from a damaged row, and would use up the sequence."""
_OUTLIVE_THEIR_JOB = [
    column for table in schema.metadata.tables.values() for column in table.c if column.info.get("outlives_job")
]
"""Columns that can hold the id of a deleted job. A new job with such an id would inherit the old job's rows."""


def behind(conn: Connection, db: SqlContext) -> dict[str, int]:
    """Return the highest used id of each table whose sequence would hand out a used id."""
    found: dict[str, int] = {}
    for table in schema.metadata.tables.values():
        if (serial := table.autoincrement_column) is None:
            continue
        columns = (serial, *_OUTLIVE_THEIR_JOB) if table is schema.job else (serial,)
        row = conn.execute(
            select(*(select(func.max(column)).where(column < _MAX_VALID_ID).scalar_subquery() for column in columns))
        ).one()
        highest = max(value or 0 for value in row)
        # The sequence is read last, so concurrent inserts can't make it look behind.
        if highest and (next_id := db.dialect.catalog.next_id(conn, db, table.name)) is not None and next_id <= highest:
            found[table.name] = highest
    return found


def repair(conn: Connection, db: SqlContext) -> list[str]:
    """Advance each lagging id sequence past the highest used id. Return the sequences' names."""
    found = behind(conn, db)
    for table, highest in found.items():
        db.dialect.catalog.skip_ids(conn, db, table, highest)
    return [f"{table}_id_seq" for table in found]
