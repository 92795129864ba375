"""Describe how two schemas of a job's parameters differ, for a person who has to write the `accepts` entry."""

import json
from collections.abc import Callable, Iterator
from typing import Any

from rowlock.model.payload.fingerprint import ABSENT

_CONTAINERS = ("optional", "list", "set", "tuple of", "dict")


def signature_changes(stored: str, present: str) -> list[str]:
    """Return a clause for each parameter or field that differs. New parameters with a default are left out."""
    try:
        return list(_changes(json.loads(stored), json.loads(present), ""))
    except Exception:  # noqa: BLE001 - a later release may describe a type in a form that is unknown here
        return []


def _changes(old: Any, new: Any, path: str) -> Iterator[str]:
    if old == new:
        return
    was = _type_name(old)
    now = _type_name(new)
    if was != now:
        yield f"{path!r} changed from {was} to {now}"
    elif old[0] == "record":
        yield from _field_changes(old[1], new[1], path and f"{path}.")
    elif old[0] in _CONTAINERS:
        yield from _changes(old[1], new[1], path)
    else:
        yield f"the type of {path!r} changed"


def _field_changes(old: dict[str, Any], new: dict[str, Any], prefix: str) -> Iterator[str]:
    yield from (f"{prefix + name!r} was removed" for name in old if name not in new)
    yield from (f"{prefix + name!r} was added" for name in new if name not in old and new[name][0] != ABSENT)
    for name in sorted(old.keys() & new.keys()):
        if old[name][0] == ABSENT and new[name][0] != ABSENT:
            yield f"{prefix + name!r} is now required"
        before, after = (field[1] if field[0] == ABSENT else field for field in (old[name], new[name]))
        yield from _changes(before, after, prefix + name)


def _type_name(schema: Any, inside: Callable[[Any], str] | None = None) -> str:
    """Return a schema in the style of an annotation. A class is "object", because schemas don't have its name."""
    inside = inside or _type_name
    if isinstance(schema, str):
        return "Any" if schema == "json" else schema
    kind, inner = schema[:2]
    match kind:
        case "optional":
            name = f"{inside(inner)} | None"
        case "list" | "set":
            name = f"{kind}[{inside(inner)}]"
        case "tuple of":
            name = f"tuple[{inside(inner)}, ...]"
        case "tuple":
            name = f"tuple[{', '.join(map(inside, inner))}]"
        case "dict":
            name = f"dict[{inside(schema[2]) if schema[2:] else 'str'}, {inside(inner)}]"
        case "union":
            name = " | ".join(map(inside, inner))
        case "tagged":
            name = " | ".join(inner)
        case "enum" | "literal":
            name = f"{kind.title()}{inner!r}"
        case "id":
            name = f"Id[{inner}]"
        case "pydantic":
            name = inner
        case _:
            name = "object"
    return name


def with_fields(schema: Any) -> str:
    """Return a schema with the JSON of its classes and enums spelled out, for a person who has to write a value."""
    match schema:
        case ["record", fields, *_]:
            return "{" + ", ".join(f'"{name}": {with_fields(each)}' for name, each in fields.items()) + "}"
        case ["tagged", members]:
            return " | ".join(f'{{"{tag}": {with_fields(each)}}}' for tag, each in members.items())
        case ["enum" | "literal" as kind, values]:
            return " | ".join(map(json.dumps, values.values() if kind == "enum" else values))
        case _:
            return f"{with_fields(schema[1])} ({ABSENT})" if schema[0] == ABSENT else _type_name(schema, with_fields)
