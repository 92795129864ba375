"""The codec for values without a declared type. It accepts any JSON value."""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

from __future__ import annotations

import enum
from collections.abc import Iterable
from functools import partial
from typing import Any

from rowlock.model.payload.class_layouts import reader_of
from rowlock.model.payload.containers import NESTING_LIMIT, each_entry, each_item, refuse_forbidden
from rowlock.model.payload.model_id import why_forbidden
from rowlock.model.payload.pydantic_types import is_pydantic_type
from rowlock.model.payload.scalars import SCALARS, encode_str, is_lazy_text
from rowlock.model.payload.shape import Shape, TypeMismatch
from rowlock.model.payload.tags import Tagged

_SCALARS = {cls: SCALARS[cls].encode for cls in (bool, int, float, str)}


class _NotJson(TypeMismatch):
    """A value isn't JSON. `_encode` catches this error, and suggests an annotation for the top-level value."""


def _encode(value: Any) -> Any:
    try:
        return _plain(0, value)
    except _NotJson as mismatch:
        annotation = _annotation(value, 0)
        mismatch.add_advice(f"Annotate it as {annotation}, or pass JSON." if annotation else "Pass JSON or an id.")
        raise


def _plain(depth: int, value: Any) -> Any:
    if encode := _SCALARS.get(type(value)):
        return encode(value)
    if value is None:
        return None
    if depth >= NESTING_LIMIT:
        raise TypeMismatch(f"it contains itself, or is nested more than {NESTING_LIMIT} levels deep. Flatten it.")
    cls = type(value)
    refuse_forbidden(value)
    if issubclass(cls, dict):
        entries = each_entry(_key, partial(_plain, depth + 1), value)
        return Tagged(entries) if cls is Tagged else entries
    if issubclass(cls, list) or cls is tuple:
        return each_item(partial(_plain, depth + 1), value)
    for base, encode in _SCALARS.items():
        if issubclass(cls, base):
            return encode(value)
    if is_lazy_text(value):
        return encode_str(value)
    raise _NotJson(f"a value of type {cls.__qualname__} isn't JSON")


def _key(key: Any) -> str:
    if not (isinstance(key, str) or is_lazy_text(key)):
        raise _NotJson(f"the keys of a JSON object must be strings, not {type(key).__qualname__}")
    return encode_str(key)


def _annotation(value: Any, depth: int) -> str | None:
    """Return an annotation under which the value can be stored, or None if there is no simple one."""

    def union(values: Iterable[Any]) -> str | None:
        names = dict.fromkeys(_annotation(each, depth + 1) for each in values)
        return None if None in names else " | ".join(map(str, names)) or "Any"

    cls = type(value)
    if value is None:
        return "None"
    if depth > 5 or why_forbidden(cls):
        return None
    if issubclass(cls, dict):
        keys = union(value)
        items = union(value.values())
        return keys and items and f"dict[{keys}, {items}]"
    if cls in (list, tuple, set, frozenset):
        items = union(value)
        return items and f"{cls.__name__}[{items}{', ...' if cls is tuple else ''}]"
    if issubclass(cls, enum.Enum) or reader_of(cls) or is_pydantic_type(cls):
        return cls.__name__
    return next((base.__name__ for base in cls.__mro__ if base in SCALARS), None)


JSON = Shape("json", _encode, lambda raw: raw, lambda _outer: "json")
