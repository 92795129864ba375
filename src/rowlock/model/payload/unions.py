"""The shape of a union.

If JSON alone tells the members apart (`int | str`), the payload has the plain value. Otherwise (`str | UUID`, two
dataclasses) it also names the member, as in `{"UUID": "…"}`, so that the handler gets the type that was enqueued.
"""

# This module checks values of any type, so pyright's "Unknown" is expected here.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations, tee
from typing import Any, NamedTuple

from rowlock.model.payload.annotations import FieldPath
from rowlock.model.payload.compatibility import is_plain_json, json_types
from rowlock.model.payload.containers import refuse_forbidden
from rowlock.model.payload.fingerprint import canonical_json
from rowlock.model.payload.shape import Shape, TypeMismatch, wrong_json, wrong_kind
from rowlock.model.payload.size_budget import balance, refund


class Member(NamedTuple):
    """One type of a union. `cls` is the class of its values."""

    name: str
    cls: object
    shape: Shape


def union_shape(members: Sequence[Member], place: FieldPath) -> Shape:
    """Return the shape of a union without None."""
    wanted = " | ".join(member.name for member in members)
    schemas = [member.shape.schema(()) for member in members]
    if not any(_are_ambiguous(*pair) for pair in combinations(schemas, 2)):
        return Shape(
            "union",
            lambda value: _first_match(members, value, lambda member, each: member.shape.encode(each), wanted),
            lambda raw: _first_match(members, raw, lambda member, each: member.shape.decode(each), wanted),
            lambda outer: ["union", sorted((member.shape.schema(outer) for member in members), key=canonical_json)],
        )
    by_name = {member.name: member.shape for member in members}
    if len(by_name) < len(members):
        raise place.error(f"two members of {wanted} have the same name. Rename one of them.")

    def encode(value: Any) -> Any:
        return _first_match(members, value, lambda member, each: {member.name: member.shape.encode(each)}, wanted)

    def decode(raw: Any) -> Any:
        if type(raw) is not dict or len(raw) != 1 or (name := next(iter(raw))) not in by_name:
            raise wrong_json(f"an object that names one of {wanted}", raw)
        return by_name[name].decode(raw[name])

    return Shape(
        "union", encode, decode, lambda outer: ["tagged", {name: each.schema(outer) for name, each in by_name.items()}]
    )


def _are_ambiguous(one: Any, other: Any) -> bool:
    return bool(json_types(one) & json_types(other)) and not (is_plain_json(one) and is_plain_json(other))


def _first_match(members: Sequence[Member], value: Any, convert: Callable[[Member, Any], Any], wanted: str) -> Any:
    """Convert with the first union member that accepts the value.

    The value's exact class is tried first, because `float` also accepts an int.
    """
    is_iterator = isinstance(value, Iterator)
    closest = None
    earlier = balance()
    for member in _exact_first(members, type(value)):
        tried = value
        if is_iterator and member.cls is Iterable:
            value, tried = tee(value)  # so that a failed member doesn't consume the items
        try:
            return convert(member, tried)
        except TypeMismatch as mismatch:
            refund(earlier)
            if member.cls is type(value) or tried is not value:
                closest = mismatch
    refuse_forbidden(value)
    raise closest or wrong_kind(wanted, value)


def _exact_first(members: Sequence[Member], cls: type) -> Sequence[Member]:
    if members[0].cls is cls:
        return members
    return sorted(members, key=lambda member: member.cls is not cls)
