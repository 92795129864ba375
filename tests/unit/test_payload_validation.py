"""Unsupported types and values are refused with the field's path, never its value."""

import collections
import dataclasses
import enum
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from sqlalchemy.ext.automap import automap_base
from sqlalchemy.ext.declarative import AbstractConcreteBase, DeferredReflection
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

import rowlock.errors as err
from rowlock.model.payload.codec import wire_type
from rowlock.model.payload.model_id import Id, Secret, is_mapped

T = TypeVar("T")
WHERE = "job news.publish"


class Base(DeclarativeBase):
    pass


class Article(Base):
    __tablename__ = "refused_article"
    id: Mapped[int] = mapped_column(primary_key=True)


class Both(MappedAsDataclass, Base):
    __tablename__ = "refused_both"
    left: Mapped[int] = mapped_column(primary_key=True)
    right: Mapped[int] = mapped_column(primary_key=True)


class Point(NamedTuple):
    x: int


class Bits(enum.Flag):
    A = 1


class Mixed(enum.Enum):
    A = 1.5


class Truth(enum.Enum):
    A = True


class Empty(enum.Enum):
    pass


class Huge(enum.Enum):
    A = 2**63


class Broken(enum.Enum):
    A = "\ud800"


class Custom:
    pass


class MyStr(str):
    __slots__ = ()


def declare(annotation: Any) -> str:
    """Declare `Publish.author.x: annotation`, and return the error message."""
    author = dataclasses.make_dataclass("Author", [("x", annotation)])
    publish = dataclasses.make_dataclass("Publish", [("n", int), ("author", author | None)])
    with pytest.raises(err.DeclarationError) as caught:
        wire_type(publish, where=WHERE)
    return str(caught.value)


@pytest.mark.parametrize(
    ("annotation", "part", "rule"),
    [
        (
            Secret,
            "",
            "rowlock.Secret is a secret, and payloads are stored as plain text. Pass a reference to it instead.",
        ),
        (pydantic.SecretStr, "", "pydantic.SecretStr is a secret"),
        (pydantic.SecretBytes, "", "pydantic.SecretBytes is a secret"),
        (list[dict[str, Secret | None]], "[]{}", "is a secret"),
        (Article, "", "Pass Id[Article]"),
        (Both, "", "ORM-mapped"),
        (Id[Both], "", "a primary key of 2 columns"),
        (Id[Article, UUID], "", "Use the same type in both"),
        (Id["Nobody"], "", "refers to an unknown class"),
        (Callable[[], int], "", "a callable"),
        (typing.Callable, "", "a callable"),
        (None, "", "None alone"),
        (T, "", "unbound"),
        (list[T], "[]", "unbound"),
        (dict[float, str], "", "the keys of this dict can't be stored"),
        (int | Secret, "", "is a secret"),
        (pydantic.ImportString, "", "import code"),
        (pydantic.ImportString[Any], "", "import code"),
        (tuple[int, set[Secret]], "[1][]", "is a secret"),
        (Mapping[str, Custom], "{}", "can't be stored"),
        (Sequence[Custom], "[]", "can't be stored"),
        (collections.OrderedDict[str, int], "", "can't be stored"),
        (complex, "", "can't be stored"),
        (bytearray, "", "can't be stored"),
        (type[int], "", "can't be stored"),
        (Custom, "", "Custom can't be stored"),
        (MyStr, "", "MyStr can't be stored"),
        (typing.Never, "", "can't be stored"),
        (Point, "", "Use a frozen dataclass"),
        (Bits, "", "is a Flag"),
        (Mixed, "", "Mixed.A has a value of type float"),
        (Truth, "", "Truth.A has a value of type bool"),
        (Empty, "", "has no members"),
        (Huge, "", "doesn't fit in 64 bits"),
        (Broken, "", "lone surrogate"),
        (Literal[True], "", "a literal has a value of type bool"),
        (Literal["a", None], "", "a literal has a value of type NoneType"),  # noqa: PYI061 - the spelling is the point
        (Literal[9223372036854775808], "", "doesn't fit in 64 bits"),
    ],
    ids=str,
)
@pytest.mark.foundation("Secrets and models are refused as input")
def test_refused_when_declared(annotation: Any, part: str, rule: str) -> None:  # contract: W1, W2, J5
    message = declare(annotation)
    assert message.startswith(f"{WHERE}: Publish.author.x{part}: ")
    assert rule in message


def test_an_unsupported_field_type_is_refused() -> None:  # contract: Z1
    with pytest.raises(err.DeclarationError):
        wire_type(dataclasses.make_dataclass("P", [("x", complex)]), where=WHERE)


# --- records -------------------------------------------------------------------------------------------------


@dataclass
class NoInit:
    n: int
    x: int = field(init=False, default=1)


@dataclass
class Once:
    n: int
    x: InitVar[int] = 3


@dataclass
class Custom2:
    n: int

    def __init__(self, number: int) -> None:
        self.n = number


class Undecorated(NoInit):
    x: str


@attrs.define
class NoInitAttrs:
    x: int = attrs.field(init=False, default=1)


@attrs.define
class Untyped:
    x = attrs.field()


class Allows(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow")
    n: int


class Root(pydantic.RootModel[list[int]]):
    pass


class OpenModel(pydantic.BaseModel, typing.Generic[T]):
    n: T


class OpenStruct(msgspec.Struct, typing.Generic[T]):
    n: T


class OpenDict(TypedDict, typing.Generic[T]):
    n: T


@dataclass
class Lost:
    n: Missing  # type: ignore[name-defined]  # noqa: F821 - the point


class LostModel(pydantic.BaseModel):
    n: Missing  # type: ignore[name-defined]  # noqa: F821 - the point


BadName = TypedDict("BadName", {"n\ud800": int})


@dataclass
class BadId:
    n: Id[3]  # type: ignore[valid-type]


@pytest.mark.parametrize(
    ("tp", "path", "rule"),
    [
        (NoInit, "NoInit.x", "init=False"),
        (NoInitAttrs, "NoInitAttrs.x", "init=False"),
        (Once, "Once.x", "InitVar"),
        (Custom2, "Custom2", "does not take its fields by name"),
        (Undecorated, "Undecorated", "Decorate it with @dataclass"),
        (Untyped, "Untyped.x", "has no type"),
        (Allows, "Allows", 'extra="allow"'),
        (Root, "Root", "RootModel"),
        (OpenModel, "OpenModel", "without a type argument"),
        (OpenStruct, "OpenStruct", "without a type argument"),
        (OpenDict, "OpenDict", "without a type argument"),
        (Lost, "Lost", "the annotation 'Missing' can't be resolved"),
        (LostModel, "LostModel", "model_rebuild"),
        (BadName, "BadName", "lone surrogate"),
        (BadId, "BadId", "Id takes a class"),
        (list[NoInit | None], "list[].x", "init=False"),
        (Point, "Point", "NamedTuple"),
        (dict[bool, int], "dict", "keys of this dict can't be stored"),
    ],
)
def test_refused_records(tp: Any, path: str, rule: str) -> None:  # contract: J3, J5, W1
    with pytest.raises(err.DeclarationError) as caught:
        wire_type(tp, where=WHERE)
    message = str(caught.value)
    assert message.startswith(f"{WHERE}: {path}: ")
    assert rule in message


# --- values --------------------------------------------------------------------------------------------------


class Odd(int):
    """An int that doesn't equal its own value."""

    def __eq__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__


class OddStr(str):
    """A str that equals the plain string, but has a different hash."""

    __slots__ = ()
    __eq__ = str.__eq__

    def __hash__(self) -> int:
        return 7


class Word(enum.StrEnum):
    YES = "yes"


@dataclass
class Parent:
    n: int


@dataclass
class Child(Parent):
    more: int = 0


class Doc(TypedDict):
    n: int


@pytest.mark.parametrize(
    ("annotation", "value", "part", "rule"),
    [
        (bool, 1, "", "needs a bool, not a value of type int"),
        (int, True, "", "needs an int"),
        (int, 1.0, "", "needs an int"),
        (int, "1", "", "needs an int"),
        (int, 2**63, "", "64 bits"),
        (int, -(2**63) - 1, "", "64 bits"),
        (int, Odd(3), "", "stored as a plain int"),
        (float, float("nan"), "", "NaN"),
        (float, float("-inf"), "", "NaN"),
        (float, True, "", "needs a float"),
        (float, Decimal(1), "", "needs a float"),
        (float, 2**53 + 1, "", "can't hold this int exactly"),
        (float, 10**400, "", "can't hold this int exactly"),
        (str, 1, "", "needs a str"),
        (str, b"x", "", "needs a str"),
        (str, Secret("x"), "", "needs a str"),
        (str, None, "", "needs a str"),
        (str, "a\ud800", "", "lone surrogate"),
        (bytes, "x", "", "needs bytes"),
        (bytes, bytearray(b"x"), "", "needs bytes"),
        (Decimal, 1, "", "needs a Decimal"),
        (Decimal, Decimal("sNaN"), "", "NaN"),
        (Decimal, Decimal("Infinity"), "", "NaN"),
        (UUID, "x", "", "needs a UUID"),
        (datetime, datetime(2024, 1, 1), "", "naive"),  # noqa: DTZ001 - the point
        (datetime, date(2024, 1, 1), "", "needs a datetime"),
        (datetime, datetime.min.replace(tzinfo=timezone(timedelta(hours=1, seconds=1))), "", "out of range"),
        (date, datetime(2024, 1, 1, tzinfo=UTC), "", "needs a date"),
        (time, time(1, tzinfo=ZoneInfo("Europe/Berlin")), "", "whole minutes"),
        (time, time(1, tzinfo=timezone(timedelta(seconds=1))), "", "whole minutes"),
        (timedelta, 3, "", "needs a timedelta"),
        (Word, "yes", "", "needs a member of Word"),
        (Literal["a", 1], "b", "", "none of the declared literals"),
        (Literal["a", 1], True, "", "none of the declared literals"),
        (list[int], {1}, "", "needs a list"),
        (list[int], [1, 2, "x"], "[2]", "needs an int"),
        (tuple[int, ...], {1}, "", "needs a tuple"),
        (tuple[int, ...], b"1", "", "needs a tuple"),
        (tuple[int, int], (1,), "", "a tuple of length 2, not 1"),
        (tuple[int, str], (1, 2), "[1]", "needs a str"),
        (dict[str, int], {1: 1}, "{key of entry 0}", "needs a str"),
        (dict[str, int], {"a": 1, "b\ud800": 1}, "{key of entry 1}", "lone surrogate"),
        (dict[str, int], {"a": 1, OddStr("a"): 2}, "", "two keys would be stored as the same string"),
        (dict[str, list[int]], {"a": [], "b": [1, None]}, "{entry 1}[1]", "needs an int"),
        (dict[str, int], [("a", 1)], "", "needs a dict"),
        (Parent, Child(1), "", "is of type Child, a subclass of the declared Parent"),
        (Parent, {"n": 1}, "", "needs a Parent, not a value of type dict"),
        (Parent, Parent("x"), ".n", "needs an int"),  # type: ignore[arg-type]
        (Parent, Parent, "", "needs a Parent"),
        (Doc, {"n": "x"}, ".n", "needs an int"),
        (Doc, Parent(1), "", "needs a Doc, a plain dict"),
        (Id[Article], "1", "", "needs an int"),
        (Id[Article], Article(id=1), "", "needs an int, not a value of type Article"),
        (int, lambda: 1, "", "needs an int"),
    ],
    ids=lambda value: ascii(value).split(" at 0x")[0][:30],
)
def test_refused_when_encoded(annotation: Any, value: Any, part: str, rule: str) -> None:
    # contract: W1, W2, W3
    holder = dataclasses.make_dataclass("Holder", [("x", annotation)])
    with pytest.raises(err.EncodeError) as caught:
        wire_type(holder, where=WHERE).encode(holder(value))
    assert str(caught.value).startswith(f"Holder.x{part}: ")
    assert rule in str(caught.value)


def test_a_field_without_a_value_is_named() -> None:  # contract: W1
    value = Parent(1)
    del value.n
    with pytest.raises(err.EncodeError, match=r"^Parent\.n: has no value"):
        wire_type(Parent, where=WHERE).encode(value)


def test_no_refusal_shows_the_value() -> None:  # contract: S6
    holder = dataclasses.make_dataclass("Holder", [("x", dict[str, Literal["a"]]), ("y", str)])
    for x, y in [({"s3cr3t": "s3cr3t"}, ""), ({}, "s3cr3t\ud800"), ({"s3cr3t\ud800": "a"}, ""), ("s3cr3t", "")]:
        with pytest.raises(err.EncodeError) as caught:
            wire_type(holder, where=WHERE).encode(holder(x, y))
        assert "s3cr3t" not in str(caught.value)
        assert caught.value.__suppress_context__


def test_a_class_counts_as_mapped_before_sqlalchemy_has_completed_it() -> None:
    class Later(DeclarativeBase):
        pass

    class Reflected(DeferredReflection, Later):
        __tablename__ = "reflected"

    class Automapped(automap_base()):
        __tablename__ = "automapped"

    class Abstract(AbstractConcreteBase, Later):
        # SQLAlchemy 2.0 would keep a global listener for this hook, which breaks all mappers once the class is gone.
        __declare_first__ = None

    assert is_mapped(Abstract)
    assert is_mapped(Reflected)
    assert is_mapped(Automapped)
    Later.registry.dispose()
