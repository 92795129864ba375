"""Check whether a payload stored with one schema can be decoded with another, without changing its meaning."""

from typing import Any, cast

from rowlock.model.payload.fingerprint import ABSENT, DEFAULT

_PLAIN = frozenset({"bool", "int", "float", "str", "json", "literal"})
_ORDERED = ("list", "tuple of")
_ARRAYS = (*_ORDERED, "set")
_CHOICES = ("optional", "union", ABSENT)
"""The kinds whose values are stored as those of one of their parts."""
_ENCODED = ("bytes", "tagged")
"""The kinds that are stored in base64, or with the name of a union's member."""
_TYPES_OF_KIND = {
    "bool": {"boolean"},
    **{kind: {"number"} for kind in ("int", "float")},
    **{kind: {"array"} for kind in (*_ARRAYS, "tuple")},
    **{kind: {"object"} for kind in ("dict", "record", "record above", "tagged")},
    **{kind: {"boolean", "number", "string", "array", "object"} for kind in ("json", "pydantic", "union", "optional")},
}


def schema_fits(stored: Any, wanted: Any) -> bool:
    """Return whether payloads of the `stored` schema can be decoded with the `wanted` schema.

    `wanted` must be built with `MARK_DEFAULTS`. An untyped value matches nearly every type here, and is only validated
    when it is decoded.
    """
    return _Comparison().fits(stored, wanted, (), ())


def unchanged_fields(stored: Any, wanted: Any) -> int:
    """Count the fields that have exactly the same type in two class schemas, including nested fields."""
    if _kind(stored) == _kind(wanted) == "record":
        shared = stored[1].keys() & wanted[1].keys()
        return sum(unchanged_fields(_unmarked(stored[1][name]), _unmarked(wanted[1][name])) for name in shared)
    if _kind(stored) == _kind(wanted) and _kind(stored) in (*_ARRAYS, "dict", "optional"):
        return unchanged_fields(stored[1], wanted[1])
    return int(stored == wanted)


def is_plain_json(schema: Any) -> bool:
    """Return whether the values of a schema are the same in Python as in JSON."""
    kind = _kind(schema)
    if kind == "id":
        return schema[2] in _PLAIN
    if kind in ("optional", "list", "dict", "union"):
        return len(schema) == 2 and all(map(is_plain_json, _parts(schema)))  # a third item is a key type other than str
    return kind in _PLAIN


def loses_type(stored: Any, wanted: Any) -> bool:
    """Return whether `wanted` would pass on a part of a value in its stored form, such as a `Decimal` as a string.

    Other differences are left to the decoder, which checks the value itself.
    """
    was = _kind(stored)
    now = _kind(wanted)
    if was in _CHOICES:
        return any(loses_type(each, wanted) for each in _parts(stored))
    if now in _CHOICES:
        readers = [each for each in _parts(wanted) if json_types(each) & json_types(stored)]
        return bool(readers) and all(loses_type(stored, each) for each in readers)
    if now == "json":
        return not is_plain_json(stored)
    if was in _ENCODED and now != was:
        return True
    if was in ("record", "pydantic") and now == "dict":
        return True  # a model's JSON also lists its unset fields
    return any(loses_type(old, new) for old, new in _matching_parts(stored, wanted))


def json_types(schema: Any) -> set[str]:
    """Return the JSON types that values of a schema can be stored as."""
    kind = _kind(schema)
    if kind == "id":
        return json_types(schema[2])
    if kind in ("literal", "enum"):
        values = schema[1].values() if kind == "enum" else schema[1]
        return {"string" if isinstance(value, str) else "number" for value in values}
    return _TYPES_OF_KIND.get(kind, {"string"})


def _kind(schema: Any) -> str:
    return schema if isinstance(schema, str) else schema[0]


def _parts(schema: Any) -> list[Any]:
    kind = _kind(schema)
    if kind in ("record", "tagged"):
        return [*schema[1].values(), *schema[2:]]  # a third item is the dict of a TypedDict's further keys
    if kind in ("union", "tuple"):
        return schema[1]
    return schema[1:] if kind in (*_ARRAYS, "dict", "optional", ABSENT, DEFAULT) else []


def _matching_parts(stored: Any, wanted: Any) -> list[tuple[Any, Any]]:
    """Pair each part of a stored schema with the part of `wanted` that reads it."""
    kind = _kind(wanted)
    if kind in ("record", "tagged"):
        fields: dict[str, Any] = stored[1] if _kind(stored) == kind else {}
        further = zip(stored[2:] if _kind(stored) == kind else (), wanted[2:], strict=False)
        return [*((part, wanted[1][name]) for name, part in fields.items() if name in wanted[1]), *further]
    if kind in _ARRAYS:
        return [(part, wanted[1]) for part in _parts(stored)]
    return list(zip(_parts(stored), _parts(wanted), strict=False))


def _reads_untyped(schema: Any) -> bool:
    """Return whether an untyped value can be read as this type.

    Bytes and tagged unions can't be, because an untyped value is stored without base64 encoding or a union tag.
    """
    return _kind(schema) not in _ENCODED and all(map(_reads_untyped, _parts(schema)))


def _unmarked(field: Any) -> Any:
    return field[1] if _kind(field) in (ABSENT, DEFAULT) else field


def _field(record: Any, name: str | None) -> Any:
    return _unmarked(record[1][name]) if name in record[1] else record[2][1] if record[2:] else None


def _resolved(schema: Any, above: tuple[Any, ...]) -> tuple[Any, tuple[Any, ...]]:
    """Resolve a recursive class reference. `above` has the schemas of the enclosing classes."""
    if _kind(schema) != "record above":
        return schema, above
    levels = cast("int", schema[1])
    return above[-levels], above[:-levels]


def _leaf_fits(old: Any, new: Any) -> bool:
    match _kind(old), _kind(new):
        case "int", "float":
            return True
        case "enum", "enum":
            return old[1].items() <= new[1].items()
        case "literal", "literal":
            return set(old[1]) <= set(new[1])
        case "literal", "str" | "int":
            return json_types(old) == json_types(new)
        # Stored schemas can have these names, which pydantic 2.10 split into one class per URL type.
        case "pydantic", "pydantic" if old[1] in ("Url", "MultiHostUrl"):
            return new[1].endswith(("Url", "Dsn"))
        case _:
            return old == new


class _Comparison:
    def __init__(self) -> None:
        self._open: set[tuple[int, int]] = set()  # pairs of records that are being compared; this ends recursion

    def fits(self, old: Any, new: Any, above_old: tuple[Any, ...], above_new: tuple[Any, ...]) -> bool:
        old, above_old = _resolved(old, above_old)
        new, above_new = _resolved(new, above_new)

        def part(old: Any, new: Any) -> bool:
            return self.fits(old, new, above_old, above_new)

        was = _kind(old)
        now = _kind(new)
        if "json" in (was, now):
            return _reads_untyped(new) if was == "json" else is_plain_json(old)
        if now == "optional":
            return part(old[1] if was == "optional" else old, new[1])
        if was == "union":
            return all(part(member, new) for member in old[1])
        if now == "union":
            return any(part(old, member) for member in new[1])
        if (was in _ARRAYS and now in _ORDERED) or (was == now and was in ("set", "dict", "tuple")):
            return len(_parts(old)) == len(_parts(new)) and all(map(part, _parts(old), _parts(new), strict=True))
        if was == now == "tagged":
            return all(name in new[1] and part(member, new[1][name]) for name, member in old[1].items())
        if was == now == "record":
            return self._record_fits(old, new, (*above_old, old), (*above_new, new))
        return _leaf_fits(old, new)

    def _record_fits(self, old: Any, new: Any, above_old: tuple[Any, ...], above_new: tuple[Any, ...]) -> bool:
        pair = id(old), id(new)
        if pair in self._open:
            return True
        always_stored = {name for name, field in old[1].items() if _kind(field) != ABSENT}
        required = {name for name, field in new[1].items() if _kind(field) not in (ABSENT, DEFAULT)}
        # A key that one side doesn't name is one of its further keys, if it has such. None stands for all others.
        parts = [(_field(old, name), _field(new, name)) for name in {*old[1], *new[1], None}]
        if not required <= always_stored or any(was and not now for was, now in parts):
            return False
        self._open.add(pair)
        result = all(self.fits(was, now, above_old, above_new) for was, now in parts if was)
        self._open.remove(pair)
        return result
