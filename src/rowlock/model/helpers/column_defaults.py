"""Read the defaults that a table or a model declares. No default is ever called, because it may have an effect."""

import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import MISSING
from datetime import datetime, timedelta
from enum import Enum
from typing import Any

from sqlalchemy import ClauseElement, Column

from rowlock.model.helpers.columns import resolve_column
from rowlock.model.helpers.django_models import model_of

NaiveClock = Enum("NaiveClock", "LOCAL UTC")
"""The zone of a function that returns the current time without a zone."""
_CLOCKS = {"now": NaiveClock.LOCAL, "today": NaiveClock.LOCAL, "utcnow": NaiveClock.UTC}
_SQL_INTEGER = re.compile(r"(?:cast)?[(' ]*(-?\d+)[')]*(?:(?:::| as )[\w ]+\)*)*", re.IGNORECASE)
"""An integer with any quotes, parentheses and casts, such as `(0)::smallint`."""


def defaults_of(table_or_model: object, column: Column[Any]) -> list[Any]:
    """Return the values, functions and SQL expressions that the application writes to a column by default."""
    declared = _declared(table_or_model, column)
    # SQLAlchemy wraps a function without parameters.
    return [inspect.unwrap(default) for default in declared if default is not None and default is not MISSING]


def applied_defaults(table_or_model: object, column: Column[Any], live_defaults: Mapping[str, str | None]) -> list[Any]:
    """Return the application's defaults, or else the database's. `live_defaults` has those by column name, if known."""
    on_server = live_defaults.get(column.name, getattr(column.server_default, "arg", None))
    return defaults_of(table_or_model, column) or [on_server]


def constant_integer(default: object) -> int | None:
    """Return the integer that a default always gives, or None. This misses a lambda."""
    if default is int:
        return 0
    if isinstance(default, int):
        return default
    match = _SQL_INTEGER.fullmatch(str(default)) if isinstance(default, str | ClauseElement) else None
    return int(match[1]) if match else None


def naive_clocks(table_or_model: object, column: Column[Any]) -> list[NaiveClock]:
    """Return the zone of each default such as `datetime.now`. This misses a lambda."""
    methods = [each for each in defaults_of(table_or_model, column) if getattr(each, "__self__", None) is datetime]
    return [_CLOCKS[method.__name__] for method in methods if method.__name__ in _CLOCKS]


def machine_offsets(moments: Sequence[datetime]) -> list[tuple[datetime, timedelta]]:
    """Return each moment with how far `datetime.now` is ahead of UTC then, on this machine."""
    return [(at, at.astimezone().utcoffset() or timedelta(0)) for at in moments]


def _declared(table_or_model: object, column: Column[Any]) -> Iterator[Any]:
    if (model := model_of(column.table)) is not None:
        field = model._meta.get_field(column.key)
        yield field.default if field.has_default() else None
    for default in column.default, column.onupdate:
        yield getattr(default, "arg", None)
    # The column doesn't know the `default_factory` of a dataclass's field, or of SQLModel's with `sa_column`.
    for fields_attribute in "__dataclass_fields__", "model_fields":
        for name, field in getattr(table_or_model, fields_attribute, {}).items():
            if resolve_column(getattr(table_or_model, name, None), column.table) is column:
                yield field.default_factory
