"""Recognize the Python defaults of a time column that return a time without a zone, such as `datetime.now`."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import Column

from rowlock.model.helpers.columns import resolve_column

FARTHEST_WEST = timedelta(hours=-12)
_OFFSETS = {"now": FARTHEST_WEST, "today": FARTHEST_WEST, "utcnow": timedelta(0)}
"""The lowest offset from UTC of the times that these methods of `datetime` return. The writer may be in any zone."""


def naive_default_offsets(table_or_model: object, column: Column[Any]) -> list[timedelta]:
    """Return the lowest offset from UTC for each such default. It never calls a default, so it misses a lambda."""
    offsets = map(_offset_of, _defaults_of(table_or_model, column))
    return [offset for offset in offsets if offset is not None]


def _defaults_of(table_or_model: object, column: Column[Any]) -> Iterator[Any]:
    for default in column.default, column.onupdate:
        yield getattr(default, "arg", None)
    # The column doesn't know the `default_factory` of a dataclass's field, or of SQLModel's with `sa_column`.
    for fields_attribute in "__dataclass_fields__", "model_fields":
        for name, field in getattr(table_or_model, fields_attribute, {}).items():
            if resolve_column(getattr(table_or_model, name, None), column.table) is column:
                yield field.default_factory


def _offset_of(default: Any) -> timedelta | None:
    function = inspect.unwrap(default)  # SQLAlchemy wraps a function without parameters
    is_method_of_datetime = getattr(function, "__self__", None) is datetime
    return _OFFSETS.get(function.__name__) if is_method_of_datetime else None
