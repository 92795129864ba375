"""Times in the user's own columns: the current time, and the column's precision, often whole seconds."""

from datetime import UTC, datetime, timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement
from sqlalchemy.engine import Connection

from rowlock.store.dialects.time_columns import is_native
from rowlock.store.dialects.time_zones import as_utc
from rowlock.store.sql_context import SqlContext

MICROSECOND = timedelta(microseconds=1)
_SAMPLES = {
    MICROSECOND: datetime(2027, 3, 1, 12, 34, 56, 123457, tzinfo=UTC),
    timedelta(milliseconds=1): datetime(2027, 3, 1, 12, 34, 56, 123000, tzinfo=UTC),
    timedelta(seconds=1): datetime(2027, 3, 1, 12, 34, 56, tzinfo=UTC),
    timedelta(minutes=1): datetime(2027, 3, 1, 12, 34, tzinfo=UTC),
}


def now_for(db: SqlContext, column: Column[Any]) -> ColumnElement[Any]:
    """Return the current time in a form that the column's index can be compared with."""
    if db.uses_server_clock and is_native(column):
        return sa.literal_column(db.dialect.scan_now(db))
    return db.dialect.time_columns.moment(column, db.clock.host_now())


def has_passed(db: SqlContext, column: Column[Any]) -> ColumnElement[bool]:
    """Return the condition that the column's time has passed."""
    return db.dialect.time_columns.passed(column, now_for(db, column))


def unit_of(conn: Connection, db: SqlContext, column: Column[Any]) -> timedelta:
    """Return the time precision that both the database column and its SQLAlchemy type support."""
    type_unit = _unit_of_type(conn, db, column)
    return max(type_unit, _unit_in_database(conn, column)) if db.dialect.has_server else type_unit


def rounded_up(at: datetime, unit: timedelta) -> datetime:
    """Round a time up to a multiple of `unit`."""
    remainder = (at - datetime.min.replace(tzinfo=at.tzinfo)) % unit
    return at if not remainder else at + unit - remainder


def _unit_in_database(conn: Connection, column: Column[Any]) -> timedelta:
    for live_column in sa.inspect(conn).get_columns(column.table.name, schema=conn.schema_for_object(column.table)):
        if live_column["name"] == column.name:
            column_type: Any = live_column["type"]
            if not isinstance(column_type, sa.DateTime):
                return MICROSECOND
            if hasattr(column_type, "fsp"):  # the default is 0 digits on MySQL, and 6 on PostgreSQL
                digits = getattr(column_type, "fsp", None) or 0
            elif (digits := getattr(column_type, "precision", None)) is None:
                digits = 6
            return timedelta(microseconds=10 ** (6 - min(6, int(digits))))
    return MICROSECOND


def _unit_of_type(conn: Connection, db: SqlContext, column: Column[Any]) -> timedelta:
    """Return the finest precision at which a sample time round-trips through the column's type."""
    column_type: Any = column.type.dialect_impl(conn.dialect)
    to_db = column_type.bind_processor(conn.dialect)
    from_db = column_type.result_processor(conn.dialect, None)
    for unit, sample in _SAMPLES.items():
        value: Any = db.dialect.time_zones.accepted(column, sample)
        try:
            value = value if to_db is None else to_db(value)
            value = value if from_db is None else from_db(value)
        except Exception:  # noqa: BLE001 - a user's own column type may need a real driver
            return MICROSECOND
        if as_utc(value) == sample:
            return unit
    return MICROSECOND
