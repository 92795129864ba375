"""Read the foreign keys that refer to a user's table.

They come from the server. A `Table` often omits them, and never knows the tables that refer to it.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from itertools import groupby
from typing import NamedTuple

from sqlalchemy import Table
from sqlalchemy.engine import Connection

from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import as_str


class TableName(NamedTuple):
    """A table's name. Without a schema, it is in the session's default one."""

    schema: str | None
    name: str

    @classmethod
    def parse(cls, full_name: str) -> TableName:
        """Split a name such as "shop.invoice"."""
        schema, _, name = full_name.rpartition(".")
        return cls(schema or None, name)

    def __str__(self) -> str:
        return self.name if self.schema is None else f"{self.schema}.{self.name}"

    def may_be(self, other: TableName) -> bool:
        """Return whether two names can mean the same table. A schema may be left out, and servers may ignore case."""
        schemas = {each.schema.lower() for each in (self, other) if each.schema is not None}
        return self.name.lower() == other.name.lower() and len(schemas) < 2

    def is_in(self, tables: Iterable[TableName]) -> bool:
        """Return whether this name can mean one of the tables."""
        return any(map(self.may_be, tables))


class OnDelete(Enum):
    """What happens to the rows that refer to a row, when that row is deleted."""

    REFUSE = "refuse"
    """The DELETE fails: NO ACTION or RESTRICT."""
    CASCADE = "cascade"
    SET = "set"
    """They are changed: SET NULL or SET DEFAULT."""
    UNKNOWN = "unknown"
    """MariaDB hides the action from a user who has rights only on single tables."""


_ACTIONS: Mapping[str | None, OnDelete] = {
    "NO ACTION": OnDelete.REFUSE,
    "RESTRICT": OnDelete.REFUSE,
    "CASCADE": OnDelete.CASCADE,
    "SET NULL": OnDelete.SET,
    "SET DEFAULT": OnDelete.SET,
}


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A foreign key, seen from the table that it refers to."""

    table: TableName
    """The referring table."""
    columns: tuple[str, ...]
    referred_columns: tuple[str, ...]
    on_delete: OnDelete
    is_to_itself: bool
    relatives: tuple[TableName, ...] = ()
    """Other tables that show the referring rows: on PostgreSQL, the table's partitions and the tables above it."""

    @property
    def may_cascade(self) -> bool:
        """Whether a DELETE takes the referring rows with it, or the server doesn't tell."""
        return self.on_delete in (OnDelete.CASCADE, OnDelete.UNKNOWN)

    def is_from(self, tables: Collection[TableName]) -> bool:
        """Return whether the referring rows can belong to one of the tables."""
        return any(each.is_in(tables) for each in (self.table, *self.relatives))


def name_of(conn: Connection, table: Table) -> TableName:
    """Return the name under which this connection addresses a table."""
    return TableName(conn.schema_for_object(table), f"{table.name}")  # convert SQLAlchemy's str subclass


def with_translated(conn: Connection, tables: Collection[TableName]) -> set[TableName]:
    """Return the declared names, and those that this connection's `schema_translate_map` makes of them."""
    schemas: Mapping[str | None, str | None] = conn.get_execution_options().get("schema_translate_map") or {}
    return {*tables, *(TableName(schemas[each.schema], each.name) for each in tables if each.schema in schemas)}


def keys_met_by_delete(conn: Connection, db: SqlContext, table: TableName) -> list[ForeignKey]:
    """Return the foreign keys to a table, and those to each table that a DELETE in it may cascade to."""
    keys: list[ForeignKey] = []
    reached = [table]
    for parent in reached:
        for key in keys_to(conn, db, parent):
            keys.append(key)
            if key.may_cascade and key.table not in reached:
                reached.append(key.table)
    return keys


def keys_to(conn: Connection, db: SqlContext, table: TableName) -> list[ForeignKey]:
    """Return the foreign keys that refer to a table, with one statement. A missing table has none.

    MySQL and MariaDB leave out the tables on which the user has no right at all.
    """
    rows = db.dialect.catalog.foreign_keys_to(conn, table.schema, table.name)
    keys: list[ForeignKey] = []
    for _, group in groupby(rows, lambda row: (row.table_schema, row.table_name, row.key_id)):
        parts = list(group)
        first = parts[0]
        keys.append(
            ForeignKey(
                table=TableName(as_str(first.table_schema), as_str(first.table_name)),
                columns=tuple(as_str(part.column_name) for part in parts),
                referred_columns=tuple(as_str(part.referred_name) for part in parts),
                on_delete=_ACTIONS.get(as_str(first.on_delete), OnDelete.UNKNOWN),
                is_to_itself=bool(first.is_to_itself),
                relatives=tuple(TableName(None, name) for name in first.relatives or ()),
            )
        )
    return keys
