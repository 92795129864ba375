"""The codec for a step's result without a declared type: JSON, in which other standard values carry a type tag.

A tagged value is an object with one key, as in `{"$UUID": "…"}`. A dict that could be mistaken for one is tagged, too.

A pydantic model is stored as pydantic's JSON, if that gives the same model back. An SDK builds its replies without
validation, so it may not. Then the model is stored as `{"$fields": …}`. If no annotation says the class of a
model, that is stored too, as `{"$model": ["module:Class", …]}`. So is the class of an enum in `$fields`.
"""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from rowlock.model.payload import pydantic_models as models
from rowlock.model.payload.json_value import JSON
from rowlock.model.payload.scalars import SCALARS
from rowlock.model.payload.shape import Shape, TypeMismatch, wrong_kind

_TAGGED = {cls: shape for cls, shape in SCALARS.items() if cls not in (bool, int, float, str)}
_READERS: dict[str, Callable[[Any], Any]] = {
    **{f"${cls.__name__}": shape.decode for cls, shape in _TAGGED.items()},
    **{f"${cls.__name__}": cls for cls in (tuple, set, frozenset, dict)},
    "$naive_datetime": datetime.fromisoformat,
    "$enum": lambda stored: _member(*stored),
}
_MODEL, _FIELDS = "$model", "$fields"
_TAGS = {*_READERS, _MODEL, _FIELDS}


def _tag(value: Any, *, in_model: bool = False) -> Any:
    cls, tag = type(value), partial(_tag, in_model=in_model)
    if isinstance(value, dict):
        if all(isinstance(key, str) and key not in _TAGS for key in value):
            return {key: tag(item) for key, item in value.items()}
        return {"$dict": [[tag(key), tag(item)] for key, item in value.items()]}
    if isinstance(value, list):
        return [tag(item) for item in value]
    if cls in (tuple, set, frozenset):
        return {f"${cls.__name__}": [tag(item) for item in value]}
    if models.is_model(cls):
        named = models.origin_of(cls)
        path = f"{named.__module__}:{named.__qualname__}"
        return {_MODEL: [path, _dump(models.class_at(path), value)]}
    if in_model and models.is_enum(cls):
        return {"$enum": [f"{cls.__module__}:{cls.__qualname__}", tag(value.value)]}
    if isinstance(value, datetime) and value.utcoffset() is None:
        return {"$naive_datetime": value.isoformat()}
    base = next((base for base in cls.__mro__ if base in _TAGGED), None)
    return value if base is None else {f"${base.__name__}": _TAGGED[base].encode(value)}


def _untag(raw: Any) -> Any:
    if type(raw) is list:
        return [_untag(item) for item in raw]
    if type(raw) is not dict:
        return raw
    match raw:
        case {"$model": [str(path), stored]}:
            return _load(models.class_at(path), stored)
        case _:
            plain = {key: _untag(item) for key, item in raw.items()}
    if len(plain) != 1 or (tag := next(iter(plain))) not in _READERS:
        return plain
    try:
        return _READERS[tag](plain[tag])
    except (TypeError, ValueError):
        raise TypeMismatch(f"isn't a valid {tag[1:]}") from None


def _member(path: object, value: object) -> Any:
    return models.class_at(str(path), models.is_enum)(value)


def _dump(cls: Any, model: Any) -> Any:
    content = models.content_of(model)
    with suppress(TypeMismatch, ValueError, TypeError):  # pydantic can't write or read it
        if models.content_of(_load(cls, plain := models.to_json(model))) == content:
            return plain
    stored = JSON.encode({_FIELDS: _tag(models.fields_of(model), in_model=True)})
    if models.content_of(_load(cls, stored)) != content:
        raise TypeMismatch(f"this {cls.__name__} changes in a JSON round trip. Pass plain values instead.")
    return stored


def _load(cls: Any, raw: Any) -> Any:
    match raw:
        case {"$fields": dict(fields)}:
            return models.from_fields(cls, _untag(fields))
        case _:
            return models.from_json(cls, raw)


def open_model_shape(cls: Any) -> Shape:
    """Return the shape of a pydantic model for which `is_open_model` is true."""
    origin = models.origin_of(cls)

    def checked(value: Any) -> Any:
        if not isinstance(value, origin):
            raise wrong_kind(f"a {origin.__qualname__}", value)
        return value

    def encode(value: Any) -> Any:
        is_subclass = models.origin_of(type(checked(value))) is not origin
        return JSON.encode(_tag(value) if is_subclass else _dump(cls, value))

    def decode(raw: Any) -> Any:
        return checked(_untag(raw)) if type(raw) is dict and raw.keys() == {_MODEL} else _load(cls, raw)

    return Shape("pydantic", encode, decode, lambda _outer: ["pydantic", models.described(cls)])


STANDARD = Shape("standard", lambda value: JSON.encode(_tag(value)), _untag, JSON.schema)
