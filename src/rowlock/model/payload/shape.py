"""`Shape`, the compiled codec of a type, and `TypeMismatch`, the error that it raises."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from rowlock.model.payload.fingerprint import Schema

# The enclosing payload classes, outermost first. They are used to detect recursive classes.
type Outer = tuple[object, ...]
MARK_DEFAULTS = sentinel("MARK_DEFAULTS")
"""A sentinel for the first item of an `Outer` tuple. It makes the schema mark the fields that have defaults."""

_PATH_SHOWN = 12
_JSON_NAMES: dict[type, str] = {
    dict: "an object",
    list: "an array",
    str: "a string",
    int: "an integer",
    float: "a number",
    bool: "a boolean",
    type(None): "null",
}


@dataclass(frozen=True, slots=True)
class Shape:
    """The compiled codec of one annotation: its JSON encoder, its decoder, and its schema.

    `encode` and `decode` raise `TypeMismatch`. `kind` names the sort of shape. `min_bytes` is the least size of a
    value's JSON, without the parts that `encode` pays for (`size_budget.py`). `is_untyped` is true for `Any`, and for
    collections of it.
    """

    kind: str
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    schema: Callable[[Outer], Schema]
    min_bytes: int = 1
    is_untyped: bool = False


class TypeMismatch(Exception):  # noqa: N818  # it never leaves the codec, which turns it into an error with a full path
    """A value doesn't match its declared type. The exception collects the field's path as it propagates.

    `rule` never contains the value, because it may be secret.
    """

    def __init__(self, rule: str) -> None:
        super().__init__(rule)
        self.rule = rule
        self._parts: list[str] = []

    def under(self, part: str) -> TypeMismatch:
        """Prepend a segment to the error's field path."""
        self._parts.append(part)
        return self

    def under_entry(self, entries: Mapping[Any, Any], key: object, index: int) -> TypeMismatch:
        """Prepend a dict's entry to the path. Its key may be sensitive, so the path has its index."""
        return self.under(f"{{entry {index}}}")

    def path(self, root: str) -> str:
        """Return the field's full path. A very long path is shortened in the middle."""
        parts = self._parts[::-1]
        if len(parts) > 2 * _PATH_SHOWN:
            parts = [*parts[:_PATH_SHOWN], "…", *parts[-_PATH_SHOWN:]]
        return root + "".join(parts)


def wrong_kind(needed: str, value: object) -> TypeMismatch:
    """Return the error for a value that doesn't have the declared type."""
    return TypeMismatch(f"needs {needed}, not a value of type {type(value).__qualname__}")


def wrong_json(needed: str, raw: object) -> TypeMismatch:
    """Return the error for a stored value whose JSON type doesn't match the schema."""
    return TypeMismatch(f"needs {needed}, found {_JSON_NAMES.get(type(raw), 'something else')}")
