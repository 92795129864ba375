"""Types and constraints that pydantic implements, such as `EmailStr`, `HttpUrl` and `PositiveInt`.

pydantic is imported only when a declaration uses one of them.
"""

from dataclasses import replace
from typing import Any

import msgspec

from rowlock.model.payload.annotations import FieldPath
from rowlock.model.payload.shape import Shape, TypeMismatch
from rowlock.model.payload.tags import has_tags


def is_pydantic_type(cls: type) -> bool:
    """Return whether pydantic knows how to validate and serialize this class."""
    is_core_url = cls.__module__.startswith("pydantic_core") and cls.__name__.endswith("Url")
    return is_core_url or hasattr(cls, "__get_pydantic_core_schema__")


def is_constraint(marker: object) -> bool:
    """Return whether this `Annotated` metadata is a pydantic constraint."""
    return type(marker).__module__.partition(".")[0] in ("pydantic", "annotated_types")


def refuse_import_string(name: str, place: FieldPath) -> None:
    """Raise `DeclarationError` if this is the name of pydantic's `ImportString`."""
    if name == "ImportString":
        raise place.error("an ImportString would let a payload import code. Pass a name that the handler can look up.")


def pydantic_shape(tp: Any, name: str, place: FieldPath) -> Shape:
    """Return the shape of a type that pydantic converts to JSON and back."""
    refuse_import_string(name, place)
    adapter = _adapter(tp, place)

    def decode(raw: Any) -> Any:
        if has_tags(raw):  # pydantic would take them for data
            raise TypeMismatch("was stored as another type")
        try:
            return adapter.validate_json(msgspec.json.encode(raw))
        except ValueError, TypeError:
            raise TypeMismatch(f"isn't a valid {name}") from None

    def encode(value: Any) -> Any:
        valid = _validated(adapter, value, f"isn't a valid {name}")
        try:
            # No warnings, because the round trip below validates the value.
            plain = msgspec.json.decode(adapter.dump_json(valid, warnings=False))
        except ValueError:
            raise TypeMismatch(f"pydantic can't serialize this {name} as JSON. Pass plain values instead.") from None
        if decode(plain) != valid:
            raise TypeMismatch(f"this {name} changes in a JSON round trip. Pass plain values instead.")
        return plain

    return Shape("pydantic", encode, decode, lambda _outer: ["pydantic", name])


def constrained_shape(tp: Any, inner: Shape, place: FieldPath) -> Shape:
    """Wrap the codec `inner` to check `Annotated[…]` constraints when encoding. The schema stays the same."""
    adapter = _adapter(tp, place)

    def encode(value: Any) -> Any:
        plain = inner.encode(value)
        _validated(adapter, value, "violates a constraint")
        return plain

    return replace(inner, encode=encode)


def _validated(adapter: Any, value: Any, rule: str) -> Any:
    from pydantic import ValidationError  # noqa: PLC0415

    try:
        return adapter.validate_python(value)
    except ValidationError as error:  # report only the error code, because pydantic's message contains the value
        raise TypeMismatch(f"{rule} ({error.errors()[0]['type']})") from None


def _adapter(tp: Any, place: FieldPath) -> Any:
    try:
        from pydantic import TypeAdapter  # noqa: PLC0415

        return TypeAdapter[Any](tp)
    except (ImportError, TypeError, RuntimeError) as error:
        raise place.error(f"pydantic can't validate this type: {error}") from error
