"""Carry a value between two columns of the same type, through Python but unchanged: `dialect.verbatim`.

A `column_type` is the type's name as the server's catalog has it.
"""

from typing import Any

import sqlalchemy as sa
from sqlalchemy import ColumnElement
from sqlalchemy.types import UserDefinedType

from rowlock.store.dialects.time_columns import AS_STORED


class Verbatim:
    """For SQLite, whose driver returns each value as it is stored, and the base class for the servers."""

    def read(self, column: ColumnElement[Any], column_type: str) -> ColumnElement[Any]:
        """Return the expression that selects a column's value."""
        return sa.type_coerce(column, AS_STORED)

    def parameter(self, name: str, column_type: str) -> ColumnElement[Any]:
        """Return the parameter that writes what `read` has returned, or the text of a JSON value."""
        return sa.bindparam(name, type_=AS_STORED)


class MySQLVerbatim(Verbatim):
    """For MySQL and MariaDB."""

    def read(self, column: ColumnElement[Any], column_type: str) -> ColumnElement[Any]:
        if column_type.startswith("float"):  # the server prints only six of its digits
            column = sa.type_coerce(column, AS_STORED).op("+")(sa.literal_column("0e0"))
        return super().read(column, column_type)


class _NamedType(UserDefinedType[Any]):
    cache_ok = True

    def __init__(self, name: str) -> None:
        self.name = name

    def get_col_spec(self, **_: Any) -> str:
        return self.name


class PostgreSQLVerbatim(Verbatim):
    """For PostgreSQL. Its drivers parse JSON and intervals, but each type has an exact text."""

    def read(self, column: ColumnElement[Any], column_type: str) -> ColumnElement[Any]:
        return sa.cast(column, sa.Text)

    def parameter(self, name: str, column_type: str) -> ColumnElement[Any]:
        return sa.cast(sa.cast(sa.bindparam(name, type_=sa.Text), sa.Text), _NamedType(column_type))
