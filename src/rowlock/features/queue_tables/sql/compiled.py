"""A cache of compiled statements. SQLAlchemy can take longer to build a statement than the database to run it.

This works only if no column in the statement has a type that converts its values.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.engine import Connection, CursorResult


class CompiledStatement(NamedTuple):
    """A statement in the form that the driver takes."""

    text: str
    names: tuple[str, ...] | None
    """The parameters in order, or None if the driver takes them by name."""
    values: Mapping[str, Any]
    """The parameters that are always the same."""

    def run(self, conn: Connection, values: Mapping[str, Any]) -> CursorResult[Any]:
        """Run the statement with these values."""
        params: Any = {**self.values, **values}
        return conn.exec_driver_sql(self.text, params if self.names is None else tuple(params[n] for n in self.names))


class Statements:
    """The compiled statements of one table queue."""

    def __init__(self) -> None:
        self._cache: dict[tuple[object, ...], CompiledStatement | None] = {}

    def get(self, conn: Connection, key: tuple[object, ...], build: Callable[[], Any]) -> CompiledStatement | None:
        """Return the cached statement for `key`, or None if it can't be precompiled. `build` runs once per driver."""
        schemas: Mapping[str | None, str | None] = conn.get_execution_options().get("schema_translate_map") or {}
        key = (conn.dialect.driver, tuple(schemas.items()), *key)
        if key not in self._cache:
            self._cache[key] = _compile(conn, build(), schemas)
        return self._cache[key]


def number_literal(number: int) -> sa.ColumnElement[int]:
    """Return a number as SQL text. With a parameter as LIMIT, the database would plan each claim again."""
    return sa.literal_column(str(int(number)), sa.Integer())


def _compile(conn: Connection, statement: Any, schemas: Mapping[str | None, str | None]) -> CompiledStatement | None:
    dialect = conn.dialect
    compiled = statement.compile(
        dialect=dialect, schema_translate_map=dict(schemas) or None, render_schema_translate=bool(schemas)
    )
    column_types = [column.type for column in getattr(statement, "selected_columns", ())]
    if any(
        column_type.dialect_impl(dialect).result_processor(dialect, None) is not None for column_type in column_types
    ):
        return None
    binds = compiled.binds.values()
    if any(bind.expanding or bind.type.dialect_impl(dialect).bind_processor(dialect) is not None for bind in binds):
        return None
    names = compiled.positiontup if compiled.positional else None
    return CompiledStatement(str(compiled), None if names is None else tuple(names), compiled.params)
