"""SQL for retention on users' tables: compare their time columns, name rows by any primary key, give space back.

Databases differ in how to compare an instant with a time column so that the column's index is used. A sweep also reads
where in time a row stands, and goes on from there. A value that the column's type can't read must not end it.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy import Column, ColumnElement
from sqlalchemy.engine import Connection
from sqlalchemy.types import TypeDecorator, UserDefinedType

from rowlock.model.columns import beneath

Key = tuple[Any, ...]
"""A row's primary key, as its columns' types read it."""
_Aware = sa.TIMESTAMP(timezone=True)


class _AsStored(UserDefinedType[Any]):
    """The type of a value as stored. Unlike SQLAlchemy's null type, the type of the other side doesn't replace it."""

    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        """SQLAlchemy asks for it, and never writes it."""
        return "BLOB"


AS_STORED = _AsStored()


class TimeColumns:
    """The SQL for PostgreSQL, and what other databases change."""

    def moment(self, column: Column[Any], at: datetime) -> ColumnElement[Any]:
        """Return `at` in a form that can be compared with the column. A column without a time zone holds UTC."""
        if not is_native(column):
            return _by_type(column, at)
        return sa.cast(sa.literal(at.astimezone(UTC).isoformat(" "), sa.String()), _Aware)

    def passed(self, column: Column[Any], now: ColumnElement[Any]) -> ColumnElement[bool]:
        """Return the condition that the column's instant isn't after `now`, which is what `moment` returned."""
        return column <= now

    def changed(self, column: Column[Any], to: Any) -> Any:
        """Return the value that puts off a row until the instant `to`."""
        return to

    def old(self, column: Column[Any], at: datetime) -> list[ColumnElement[bool]]:
        """Return the conditions for instants up to `at`. The first one is for the column's index."""
        return [column <= self.moment(column, at)]

    def elsewhere(self, column: Column[Any], at: datetime) -> list[ColumnElement[bool]]:
        """Return further ranges of the index with instants up to `at`, for texts that don't sort as times."""
        return []

    def place(self, column: Column[Any]) -> ColumnElement[Any]:
        """Return the column for reading a row's place in time, as text, because drivers can't read 'infinity'."""
        return sa.cast(column, sa.String()) if is_native(column) else column

    def at_place(self, column: Column[Any], place: Any) -> ColumnElement[Any]:
        """Return a place that was read before, in a form that can be compared with the column."""
        if not is_native(column):
            return sa.bindparam(None, place, type_=column.type)
        return sa.cast(sa.literal(place, sa.String()), _Aware)

    def in_keys(self, ids: str | None, columns: Sequence[Column[Any]], keys: Sequence[Key]) -> ColumnElement[bool]:
        """Return the condition "is one of these rows" in words that keep the primary key's index.

        `ids` is that condition as the dialect writes it for whole numbers, if the keys are such.
        """
        if len(columns) > 1:
            return self.in_tuples(columns, keys)
        if ids is None:
            return columns[0].in_([key[0] for key in keys])
        # Not a literal of type Boolean: where there is none, `… = 1` would be written behind it, and no index used.
        return cast("ColumnElement[bool]", sa.text(ids.replace(":", "\\:")))

    def beside(
        self, columns: Sequence[Column[Any]], conditions: Sequence[ColumnElement[bool]]
    ) -> list[ColumnElement[bool]]:
        """Conditions beside `in_keys`, in words that no index fits: else it is the one of age that is read, whole.

        Keys of several columns are found by no index as a list, and need the one of age.
        """
        return [_opaque(conditions)] if len(columns) == 1 else list(conditions)

    def in_tuples(self, columns: Sequence[Column[Any]], keys: Sequence[Key]) -> ColumnElement[bool]:
        """Return `in_keys` for keys of several columns."""
        return sa.tuple_(*columns).in_(keys)

    def reclaim(self, conn: Connection, pages: int) -> tuple[int, bool]:
        """Give free pages back to the file system. Return how many bytes, and whether there are more."""
        return 0, False


class MySQLAging(TimeColumns):
    """MySQL's and MariaDB's: texts are compared as instants with columns of instants, by their index."""

    def moment(self, column: Column[Any], at: datetime) -> ColumnElement[Any]:
        if not is_native(column):
            return _by_type(column, at)
        return sa.literal(at.astimezone(UTC).replace(tzinfo=None).isoformat(" ", "microseconds"), sa.String())

    def at_place(self, column: Column[Any], place: Any) -> ColumnElement[Any]:
        return sa.bindparam(None, place, type_=sa.String() if is_native(column) else column.type)

    def place(self, column: Column[Any]) -> ColumnElement[Any]:
        return sa.cast(column, sa.CHAR()) if is_native(column) else column

    def beside(
        self, columns: Sequence[Column[Any]], conditions: Sequence[ColumnElement[bool]]
    ) -> list[ColumnElement[bool]]:
        return [_opaque(conditions)]

    def in_tuples(self, columns: Sequence[Column[Any]], keys: Sequence[Key]) -> ColumnElement[bool]:
        # Not a list of row values: MariaDB reads the whole table for it, and SKIP LOCKED keeps locked what was read.
        return sa.or_(*(sa.and_(*(c == v for c, v in zip(columns, key, strict=True))) for key in keys))


class SQLiteAging(TimeColumns):
    """SQLite's: a column has what its type wrote, so an instant goes through that type."""

    def moment(self, column: Column[Any], at: datetime) -> ColumnElement[Any]:
        return _by_type(column, at)

    def passed(self, column: Column[Any], now: ColumnElement[Any]) -> ColumnElement[bool]:
        """Other programs write "2027-03-01T12:00:00Z" or "2027-03-01 14:00:00+02:00", which don't compare as texts.

        What is no instant, as "Mon, 1 Mar 2027", counts as passed. So a worker finds the row, and warns of it.
        """
        if not is_native(column):
            return column <= now
        return sa.func.coalesce(_julian(column) <= _julian(now), sa.or_(column <= now, _is_none(column, now)))

    def changed(self, column: Column[Any], to: Any) -> Any:
        """Keep what is no instant: nobody knows when this row should run, and somebody has to repair it."""
        if not is_native(column):
            return to
        new = sa.literal(to, column.type)
        return sa.case((_is_none(column, new), column), else_=new)

    def old(self, column: Column[Any], at: datetime) -> list[ColumnElement[bool]]:
        """Other programs also write numbers, or "18.12.2026". Nobody knows how old these rows are, so they stay."""
        found = super().old(column, at)
        if not is_native(column):
            return found
        julian = _julian(self.moment(column, at))
        return [*found, sa.func.coalesce(_julian(column) <= julian, julian.is_(None))]

    def elsewhere(self, column: Column[Any], at: datetime) -> list[ColumnElement[bool]]:
        """Return the ranges for time zones in the east, which are ahead, for texts with a "T", and for no instants."""
        if not is_native(column):
            return []
        latest = at + EAST
        day = latest.astimezone(UTC).date().isoformat()
        ahead = sa.and_(column > self.moment(column, at), column <= self.moment(column, latest))
        first, last = (sa.literal(f"{day}{mark}", sa.String()) for mark in "TU")
        # "2027/03/01" stands behind all instants of its year, and "31.12.2027" or "Mon, 1 Mar" behind this century.
        # The bounds have a "~", because SQLite would compare "2027" or "21" as a number, which is less than any text.
        year, century, last_year = (sa.literal(text, sa.String()) for text in (f"{day[:4]}-~", "20~", f"{day[:4]}~"))
        others = [column.between(year, last_year), column > century]
        return [ahead, column.between(first, last), *others]

    def place(self, column: Column[Any]) -> ColumnElement[Any]:
        return sa.type_coerce(column, AS_STORED)

    def at_place(self, column: Column[Any], place: Any) -> ColumnElement[Any]:
        return sa.bindparam(None, place, type_=AS_STORED)

    def reclaim(self, conn: Connection, pages: int) -> tuple[int, bool]:
        if conn.exec_driver_sql("PRAGMA auto_vacuum").scalar_one() != INCREMENTAL:
            return 0, False  # a file that somebody else made, in another way
        before = conn.exec_driver_sql("PRAGMA freelist_count").scalar_one()
        if not before:
            return 0, False
        for _ in range(min(pages, before)):  # the driver ends the statement at its first page, whatever it is asked for
            conn.exec_driver_sql("PRAGMA incremental_vacuum(1)")
        after = conn.exec_driver_sql("PRAGMA freelist_count").scalar_one()
        size = conn.exec_driver_sql("PRAGMA page_size").scalar_one()
        return max(0, before - after) * size, 0 < after < before


EAST = timedelta(hours=14)
"""The time zone that is furthest ahead of UTC."""
INCREMENTAL = 2
"""SQLite's number for `auto_vacuum = INCREMENTAL`."""


def _julian(instant: ColumnElement[Any]) -> ColumnElement[Any]:
    """Return the instant as a number, and NULL for a value that SQLite can't read."""
    return sa.func.julianday(instant)


def _is_none(column: Column[Any], like: ColumnElement[Any]) -> ColumnElement[bool]:
    """Return the condition that the value is no instant. The column's type has written `like`, maybe in its own way."""
    begins_with_year = column.op("GLOB", is_comparison=True)(sa.literal("[0-9][0-9][0-9][0-9][-0-9]*", sa.String()))
    text = sa.and_(sa.func.typeof(column) == sa.literal("text", sa.String()), begins_with_year)
    return sa.and_(column.is_not(None), _julian(column).is_(None), _julian(like).is_not(None), sa.not_(text))


def _opaque(conditions: Sequence[ColumnElement[bool]]) -> ColumnElement[bool]:
    return sa.case((sa.and_(*conditions), 1), else_=0) == sa.literal_column("1")


def is_native(column: Column[Any]) -> bool:
    """Return whether the database itself knows the column's values as instants."""
    return isinstance(beneath(column), sa.DateTime)


def _by_type(column: Column[Any], at: datetime) -> ColumnElement[Any]:
    return sa.bindparam(None, accepted(column, at), type_=column.type)


def accepted(column: Column[Any], at: datetime) -> datetime:
    """Aware or naive, whichever the column's type takes: types of the user's own refuse one of them."""
    aware = at.astimezone(UTC)
    kind = column.type
    if isinstance(kind, TypeDecorator):
        from sqlalchemy.dialects.sqlite.base import SQLiteDialect

        processor = kind.dialect_impl(SQLiteDialect()).bind_processor(SQLiteDialect())
        if processor is not None:
            try:
                processor(aware)
            except Exception:  # noqa: BLE001 - code of the user's own, that may refuse in any way
                return aware.replace(tzinfo=None)
        return aware
    return aware.replace(tzinfo=None)
