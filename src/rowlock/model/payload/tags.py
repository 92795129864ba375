"""Keep type tags, such as `{"$UUID": "…"}`, apart from data that looks like them, such as a webhook's body.

In memory, only an instance of `Tagged` is a tag, and no JSON parser returns one. In the database, a value without tags
is plain JSON, whatever its keys are. A value with tags is wrapped in `{"$tagged": …}`. In there, a key with one leading
"$" is a tag, and the data's own keys that begin with "$" get another.

This doesn't depend on the value's type, because another program, or a later deploy, may read it with another type.
"""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from typing import Any

_WRAPPER = "$tagged"


class Tagged(dict[str, Any]):
    """A JSON object whose keys are Rowlock's tags."""


def wrap(value: Any) -> Any:
    """Return the JSON to store for an encoded value."""
    if has_tags(value) or _is_wrapper(value):
        return {_WRAPPER: _escape(value)}
    return value


def unwrap(stored: Any) -> Any:
    """Return the value that was passed to `wrap`."""
    return _unescape(stored[_WRAPPER]) if _is_wrapper(stored) else stored


def has_tags(value: Any) -> bool:
    """Return whether an encoded value has a tag, at any depth."""
    if isinstance(value, dict):
        return isinstance(value, Tagged) or any(map(has_tags, value.values()))
    return isinstance(value, list) and any(map(has_tags, value))


def _is_wrapper(value: Any) -> bool:
    return isinstance(value, dict) and value.keys() == {_WRAPPER}


def _escape(value: Any) -> Any:
    if isinstance(value, Tagged):
        return {tag: _escape(item) for tag, item in value.items()}
    if isinstance(value, dict):
        return {f"${key}" if key.startswith("$") else key: _escape(item) for key, item in value.items()}
    return [_escape(item) for item in value] if isinstance(value, list) else value


def _unescape(value: Any) -> Any:
    if isinstance(value, list):
        return [_unescape(item) for item in value]
    if not isinstance(value, dict):
        return value
    if any(key.startswith("$") and not key.startswith("$$") for key in value):
        return Tagged({tag: _unescape(item) for tag, item in value.items()})
    return {key.removeprefix("$"): _unescape(item) for key, item in value.items()}
