"""The codec for values without a declared type. It accepts any JSON value."""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

import enum
import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast, override

from rowlock.model.payload.class_layouts import reader_of
from rowlock.model.payload.containers import NESTING_LIMIT, each_entry, each_item, refuse_forbidden
from rowlock.model.payload.model_id import why_forbidden
from rowlock.model.payload.pydantic_types import is_pydantic_type
from rowlock.model.payload.scalars import INT_MAX, INT_MIN, SCALARS, encode_str, is_lazy_text
from rowlock.model.payload.shape import Shape, TypeMismatch
from rowlock.model.payload.size_budget import ENTRY_BYTES, ITEM_BYTES, SHORT_TEXT, spend
from rowlock.model.payload.tags import Tagged

_SCALARS = {cls: SCALARS[cls].encode for cls in (bool, int, float, str)}
_FIELD_NAME = re.compile(r"[a-z_][a-zA-Z_-]{0,39}\d?")
"""A key that an error may name. Any other can be data, such as a person's name or an account's number."""


class _NotJson(TypeMismatch):
    """A value isn't JSON. The codec of the whole untyped value catches this error, and adds the advice."""

    def __init__(self, problem: str, *, has_annotation: bool) -> None:
        super().__init__(problem)
        self._problem = problem
        self._has_annotation = has_annotation
        self._is_in_mixed_dict = False

    @override
    def under_entry(self, entries: Mapping[Any, Any], key: object, index: int) -> TypeMismatch:
        """Name the key if the dict has values of several types, and the key looks like the name of a field."""
        types = {type(each) for each in entries.values() if each is not None}
        if len(types) > 1 and all(isinstance(each, str) for each in entries):
            self._is_in_mixed_dict = True
            if _FIELD_NAME.fullmatch(name := str.__str__(cast("str", key))):
                return self.under(f"[{name!r}]")
        return super().under_entry(entries, key, index)

    def advise_for(self, whole: Any) -> None:
        """Set the advice for the annotation of `whole`, which has the value in it."""
        annotation = _annotation(whole, 0)
        if self._is_in_mixed_dict and self._has_annotation:
            advice = "Annotate the dict as a TypedDict, which has a type for each key, or pass JSON."
            advice += f" If its keys vary, use {annotation}." if annotation else ""
        elif annotation:
            advice = f"Annotate it as {annotation}, or pass JSON."
        else:
            advice = "Pass JSON or an id."
        self.rule = f"{self._problem}. {advice}"


def untyped_collection(shape: Shape) -> Shape:
    """Return the codec for a collection of `Any`, such as a bare `dict`. Its advice is for the whole collection."""
    encode_collection = shape.encode

    def encode(value: Any) -> Any:
        try:
            return encode_collection(value)
        except _NotJson as mismatch:
            mismatch.advise_for(value)
            raise

    return replace(shape, encode=encode, is_untyped=True)


def _encode(value: Any) -> Any:
    cls = type(value)
    if (cls is str and len(value) <= SHORT_TEXT and value.isascii()) or (cls is int and INT_MIN <= value <= INT_MAX):
        return value  # as in `_plain`, but most values then need no further call
    try:
        return _plain(0, value)
    except _NotJson as mismatch:
        mismatch.advise_for(value)
        raise


def _plain(depth: int, value: Any) -> Any:
    cls = type(value)
    if (cls is str and len(value) <= SHORT_TEXT and value.isascii()) or (cls is int and INT_MIN <= value <= INT_MAX):
        return value
    if encode := _SCALARS.get(cls):
        return encode(value)
    if value is None:
        return None
    if depth >= NESTING_LIMIT:
        raise TypeMismatch(f"it contains itself, or is nested more than {NESTING_LIMIT} levels deep. Flatten it.")
    if cls is not dict and cls is not list:
        refuse_forbidden(value)
    if issubclass(cls, dict | frozendict):
        spend(len(value) * ENTRY_BYTES)
        entries = each_entry(_key, _PLAIN_AT[depth + 1], value)
        return Tagged(entries) if cls is Tagged else entries
    if issubclass(cls, list) or cls is tuple:
        spend(len(value) * ITEM_BYTES)
        return each_item(_PLAIN_AT[depth + 1], value)
    for base, encode in _SCALARS.items():
        if issubclass(cls, base):
            return encode(value)
    if is_lazy_text(value):
        return encode_str(value)
    raise _NotJson(f"a value of type {cls.__qualname__} isn't JSON", has_annotation=_annotation(value, 0) is not None)


_PLAIN_AT = [partial(_plain, depth) for depth in range(NESTING_LIMIT + 1)]


def _key(key: Any) -> str:
    if type(key) is str and len(key) <= SHORT_TEXT and key.isascii():
        return key
    if not (isinstance(key, str) or is_lazy_text(key)):
        raise _NotJson(f"the keys of a JSON object must be strings, not {type(key).__qualname__}", has_annotation=True)
    return encode_str(key)


def _annotation(value: Any, depth: int) -> str | None:
    """Return an annotation under which the value can be stored, or None if there is no simple one."""

    def union(values: Collection[Any]) -> str | None:
        spend(len(values))
        names = dict.fromkeys(_annotation(each, depth + 1) for each in values)
        return None if None in names else " | ".join(map(str, names)) or "Any"

    cls = type(value)
    if value is None:
        return "None"
    if depth > 5 or why_forbidden(cls):
        return None
    if issubclass(cls, dict | frozendict):
        keys = union(value)
        items = union(value.values())
        return keys and items and f"dict[{keys}, {items}]"
    if cls in (list, tuple, set, frozenset):
        items = union(value)
        return items and f"{cls.__name__}[{items}{', ...' if cls is tuple else ''}]"
    if issubclass(cls, enum.Enum) or reader_of(cls) or is_pydantic_type(cls):
        return cls.__name__
    return next((base.__name__ for base in cls.__mro__ if base in SCALARS), None)


JSON = Shape("json", _encode, lambda raw: raw, lambda _outer: "json", is_untyped=True)
