"""Codecs (shapes) for containers and constants: optional, list, tuple, set, dict, Enum, Literal and Id.

A field's path is built only on an error: each container prepends its segment as the `TypeMismatch` propagates.
"""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

import enum
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

from rowlock.model.payload.fingerprint import Schema
from rowlock.model.payload.model_id import why_forbidden
from rowlock.model.payload.scalars import ARE_PLAIN, SCALARS
from rowlock.model.payload.shape import Shape, TypeMismatch, wrong_json, wrong_kind
from rowlock.model.payload.size_budget import ENTRY_BYTES, SHORT_LIST, paying_for_each, spend

# The maximum nesting depth of objects and arrays in the payload of a recursive type. Encoding and decoding
# share this fixed limit, so whether a value is accepted doesn't depend on the caller's stack depth.
NESTING_LIMIT = 100

type _Convert = Callable[[Any], Any]
_NO_SEQUENCES = (str, bytes, bytearray, Mapping)  # iterable types that aren't accepted as sequences
_SIZED = (list, tuple, set, frozenset)


def refuse_forbidden(value: object) -> None:
    """Raise `TypeMismatch` for a secret or an ORM object. Some are iterable, and would pass for a collection."""
    if type(value) not in (dict, list, tuple) and (why := why_forbidden(type(value))):
        raise TypeMismatch(why)


def optional_shape(inner: Shape) -> Shape:
    """Return the codec for `X | None`. Nested optionals are flattened."""
    if inner.kind in ("optional", "json"):
        return inner
    encode_inner = inner.encode
    decode_inner = inner.decode

    def encode(value: Any) -> Any:
        return None if value is None else encode_inner(value)

    def decode(raw: Any) -> Any:
        return None if raw is None else decode_inner(raw)

    return Shape(
        "optional", encode, decode, lambda outer: ["optional", inner.schema(outer)], is_untyped=inner.is_untyped
    )


def sequence_shape(kind: type[Any], item: Shape, takes: tuple[type, ...] = (list, tuple)) -> Shape:
    """Return the codec for `list[X]`, `tuple[X, ...]` or an abstract sequence.

    It encodes instances of `takes`, and decodes to `kind`.
    """
    encode_item = item.encode
    decode_item = item.decode
    name = kind.__name__
    item_bytes = item.min_bytes + len(",")
    are_plain = ARE_PLAIN.get(encode_item)

    def encode(value: Any) -> Any:
        if type(value) is not kind:
            refuse_forbidden(value)
            if not isinstance(value, takes) or isinstance(value, _NO_SEQUENCES):
                raise wrong_kind(f"a {name}", value)
            if type(value) not in _SIZED:
                return each_item(encode_item, paying_for_each(value, item_bytes))
        if are_plain is None or len(value) > SHORT_LIST:
            spend(len(value) * item_bytes)
        if are_plain is not None and are_plain(value):
            return [*value]
        return each_item(encode_item, value)

    def decode(raw: Any) -> Any:
        if type(raw) is not list:
            raise wrong_json("an array", raw)
        done = each_item(decode_item, raw)
        return done if kind is list else kind(done)

    word = "list" if kind is list else "tuple of"
    return Shape(name, encode, decode, lambda outer: [word, item.schema(outer)])


def set_shape(kind: type[Any], item: Shape) -> Shape:
    """Return the codec for `set[X]` or `frozenset[X]`. Items are sorted, so that equal sets have equal payloads."""
    array = sequence_shape(kind, item, (AbstractSet,))

    def decode(raw: Any) -> Any:
        try:
            return array.decode(raw)
        except TypeError:
            raise TypeMismatch("an item isn't hashable once it is stored. Annotate the type of the items.") from None

    def encode(value: Any) -> Any:
        plain = sorted(array.encode(value), key=repr)
        if any(isinstance(each, list | dict) for each in plain):
            decode(plain)
        return plain

    return Shape("set", encode, decode, lambda outer: ["set", item.schema(outer)])


def fixed_tuple_shape(items: Sequence[Shape]) -> Shape:
    """Return the codec for a fixed-length tuple, such as `tuple[X, Y]`."""
    size = len(items)

    def encode(value: Any) -> Any:
        if type(value) is not tuple:
            raise wrong_kind("a tuple", value)
        if len(value) != size:
            raise TypeMismatch(f"needs a tuple of length {size}, not {len(value)}")
        return each_item(_convert_pair, [(item.encode, part) for item, part in zip(items, value, strict=True)])

    def decode(raw: Any) -> Any:
        if type(raw) is not list:
            raise wrong_json("an array", raw)
        if len(raw) != size:
            raise TypeMismatch(f"needs an array of length {size}, not {len(raw)}")
        return tuple(each_item(_convert_pair, [(item.decode, part) for item, part in zip(items, raw, strict=True)]))

    return Shape("tuple", encode, decode, lambda outer: ["tuple", [item.schema(outer) for item in items]])


def _convert_pair(pair: tuple[_Convert, Any]) -> Any:
    convert, value = pair
    return convert(value)


def each_item(convert: _Convert, values: Iterable[Any]) -> list[Any]:
    """Convert the items of a collection."""
    done: list[Any] = []
    try:
        for value in values:
            done.append(convert(value))  # noqa: PERF401  # `len(done)` is the failing index
    except TypeMismatch as mismatch:
        mismatch.under(f"[{len(done)}]")
        raise
    return done


def dict_shape(item: Shape, key: Shape = SCALARS[str], *, is_frozen: bool = False) -> Shape:
    """Return the codec for `dict[K, X]`, `frozendict[K, X]` or `Mapping[K, X]`."""
    encode_key = key.encode
    encode_item = item.encode
    decode_item = item.decode
    entry_bytes = ENTRY_BYTES + item.min_bytes - 1

    def encode(value: Any) -> Any:
        if type(value) is not dict:
            refuse_forbidden(value)
            if not isinstance(value, Mapping):
                raise wrong_kind("a dict", value)
        spend(len(value) * entry_bytes)
        return each_entry(encode_key, encode_item, value)

    def decode(raw: Any) -> Any:
        if type(raw) is not dict:
            raise wrong_json("an object", raw)
        entries = each_entry(key.decode, decode_item, raw)
        return frozendict(entries) if is_frozen else entries

    keys = [] if key.kind == "str" else [key.schema(())]
    return Shape("dict", encode, decode, lambda outer: ["dict", item.schema(outer), *keys])


def int_key_shape(key: Shape) -> Shape:
    """Return the codec for int keys of a dict, which JSON stores as strings."""

    def decode(raw: str) -> Any:
        if not re.fullmatch(r"0|-?[1-9][0-9]{0,18}", raw):
            raise TypeMismatch("the key isn't an integer")
        return key.decode(int(raw))

    return Shape(key.kind, lambda value: str(key.encode(value)), decode, key.schema)


def each_entry(key: _Convert, item: _Convert, values: Mapping[Any, Any]) -> dict[str, Any]:
    """Convert the keys and values of a mapping."""
    done: dict[str, Any] = {}
    for name, value in values.items():
        try:
            plain = key(name)
        except TypeMismatch as mismatch:
            mismatch.under(f"{{key of entry {len(done)}}}")
            raise
        try:
            done[plain] = item(value)
        except TypeMismatch as mismatch:
            mismatch.under_entry(values, name, len(done))
            raise
    if len(done) != len(values):  # distinct keys can collide after conversion, if a str subclass has its own hash
        raise TypeMismatch("two keys would be stored as the same string. Use distinct keys.")
    return done


def enum_shape(cls: type[enum.Enum], allowed: Sequence[enum.Enum]) -> Shape:
    """Return the codec for the `allowed` members of an `Enum`. The payload stores their str or int values."""
    # The key has the type, too, because 1 == True == 1.0.
    members: dict[tuple[type, Any], enum.Enum] = {(type(member.value), member.value): member for member in allowed}

    def encode(value: Any) -> Any:
        if not isinstance(value, cls):
            raise wrong_kind(f"a member of {cls.__qualname__}", value)
        if (type(value.value), value.value) not in members:
            raise TypeMismatch("the value is none of the declared literals or members. Pass one of them.")
        return value.value

    def decode(raw: Any) -> Any:
        member = members.get((type(raw), raw)) if isinstance(raw, str | int) else None
        if member is None:
            raise TypeMismatch(f"needs the value of a member of {cls.__qualname__}")
        return member

    names: dict[str, Schema] = {member.name: member.value for member in allowed}
    return Shape("enum", encode, decode, lambda _outer: ["enum", names])


def literal_shape(values: Sequence[str | int]) -> Shape:
    """Return the codec for a `Literal[…]` of strings and integers."""
    known = {(type(value), value) for value in values}

    def check(value: Any) -> Any:
        if isinstance(value, str | int) and (type(value), value) in known:
            return value
        raise TypeMismatch("the value is none of the declared literals. Pass one of them.")

    constants: list[Schema] = [value for _, value in sorted(known, key=lambda pair: (pair[0].__name__, pair[1]))]
    return Shape("literal", check, check, lambda _outer: ["literal", constants])


def id_shape(identity: str, key: Shape) -> Shape:
    """Return the codec for `Id[Model]`. The payload stores the plain key, and the schema names the model."""
    return Shape("id", key.encode, key.decode, lambda _outer: ["id", identity, key.kind])


def recursive_shape(target: Callable[[], Shape]) -> Shape:
    """A recursive reference to a payload class. `target` is called after the whole type is compiled."""

    def encode(value: Any) -> Any:
        shape = target()
        spend(shape.min_bytes - 1)  # the enclosing collection may have paid for one byte
        return shape.encode(value)

    return Shape("recursive", encode, lambda raw: target().decode(raw), lambda outer: target().schema(outer))


def refuse_depth(plain: Any) -> None:
    """Raise `TypeMismatch` if the JSON of a recursive type is nested too deeply. Checks breadth-first."""
    level = [plain]
    for _ in range(NESTING_LIMIT):
        parts = (part for whole in level for part in (whole.values() if type(whole) is dict else whole))
        level = [part for part in parts if type(part) is dict or type(part) is list]
        if not level:
            return
    raise TypeMismatch(f"the value is nested more than {NESTING_LIMIT} levels deep. Flatten it.")
