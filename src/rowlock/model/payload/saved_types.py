"""Notice that a deploy has removed the annotation without which a saved result would come back as something else.

A `Decimal` that its annotation declares is stored as a plain string, and only that annotation turns it back. The value
can't get a tag as well, because workers of earlier releases would refuse it. So its schema is saved beside it.
"""

import json
from typing import Any, cast

import msgspec

from rowlock.errors import CorruptPayload
from rowlock.model.payload.codec import WireType
from rowlock.model.payload.compatibility import loses_type

_UNTYPED = '"json"'


def type_to_save(codec: WireType[Any], value: object, encoded: str) -> str | None:
    """Return the schema to save with a value, or None if the value comes back without an annotation."""
    if codec.schema == _UNTYPED or (_is_json(value) and msgspec.json.decode(encoded) == value):
        return None
    return codec.schema


def refuse_lost_type(saved: str | None, codec: WireType[Any]) -> None:
    """Raise `CorruptPayload` if `codec` would return the stored form of a value, instead of the value."""
    if saved is not None and saved != codec.schema and loses_type(json.loads(saved), json.loads(codec.schema)):
        raise CorruptPayload(
            "the saved result",
            "can't be read without the return annotation that its function had when it was saved",
            "restore that annotation",
        )


def _is_json(value: object) -> bool:
    """Return whether a value has only JSON's own types, so that comparing it runs none of the user's code."""
    if type(value) in (dict, frozendict):
        return all(type(key) is str and _is_json(item) for key, item in cast("dict[Any, Any]", value).items())
    if type(value) is list:
        return all(map(_is_json, cast("list[Any]", value)))
    return value is None or type(value) in (bool, int, float, str)
