"""Helpers for statements that are written as text, and for the raw values that they return."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from sqlalchemy import TextClause, column, text


@lru_cache(maxsize=512)
def cached_text(sql: str, *columns: str) -> Any:
    """Return a cached `text()` statement, so that its bind parameters are parsed only once.

    Pass the result's `columns`, in order, to let SQLAlchemy also cache the result metadata.
    """
    return text(sql).columns(*map(column, columns)) if columns else text(sql)


def uncached(sql: str) -> TextClause:
    """Return `text(sql)` for SQL that has ids or other changing values written into it.

    SQLAlchemy doesn't cache a statement that contains it. Each would be used once, and would evict the application's
    own statements from the cache of its engine.
    """
    return _Uncached(sql)


class _Uncached(TextClause):
    inherit_cache = False


def one_of(states: Sequence[str]) -> str:
    """Return `= 'state'` or `IN (…)` for these states."""
    if len(states) == 1:
        return f"= '{states[0]}'"
    return "IN (" + ", ".join(f"'{state}'" for state in states) + ")"


def as_str(value: Any) -> Any:
    """Return a stored value, with bytes decoded. MySQL has binary columns, and SQLite's text columns can hold BLOBs."""
    return value.decode(errors="replace") if isinstance(value, bytes) else value
