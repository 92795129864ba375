"""Which changes to a schema change its fingerprint, and which don't."""

import enum
import json
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime
from decimal import Decimal
from inspect import Parameter
from typing import Annotated, Any, Generic, Literal, NewType, NotRequired, Optional, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from rowlock.model.payload.codec import wire_type
from rowlock.model.payload.fingerprint import canonical_json
from rowlock.model.payload.model_id import Id
from rowlock.model.payload.parameters import Parameters

T = TypeVar("T")
Number = NewType("Number", int)


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Shade(enum.StrEnum):
    """The same members, in another order and with another base class."""

    BLUE = "blue"
    RED = "red"
    AZURE = "blue"  # aliases don't count as members


class MoreColour(enum.Enum):
    RED = "red"
    BLUE = "blue"
    GREEN = "green"


class OtherValue(enum.Enum):
    RED = "red"
    BLUE = "b"


class OtherName(enum.Enum):
    RED = "red"
    BLEU = "blue"


class Article:
    id: int


class Photo:
    id: int


@dataclass
class Leaf:
    n: int


@dataclass
class Renamed:
    """The same fields, plus a docstring, a default and a method."""

    n: int = 5


@dataclass
class Two:
    n: int
    m: int


@dataclass
class Node:
    value: int
    next: Node | None


@dataclass
class Link:
    next: Link | None = None
    value: int = 0


@dataclass
class Box(Generic[T]):
    n: T


def of(*annotations: Any) -> str:
    """Return the fingerprint of a dataclass with fields of these types."""
    fields = [(f"f{n}", annotation) for n, annotation in enumerate(annotations)]
    return wire_type(make_dataclass("Holder", fields), where="job t").fingerprint


def of_type(tp: Any) -> str:
    return wire_type(tp, where="job t").fingerprint


@dataclass
class AsDataclass:
    a: int
    b: list[str] | None = None


@dataclass
class Reordered:
    b: list[str] | None = None
    a: int = field(default=3, kw_only=True)


class AsStruct(msgspec.Struct, rename="upper", tag=True):
    b: list[str] | None
    a: int = 1


class AsTypedDict(TypedDict):
    """Text."""

    b: Optional[list[str]]  # noqa: UP045 - the spelling is the point
    a: int


@attrs.define
class AsAttrs:
    a: int = attrs.field(alias="x")
    b: list[str] | None = None


class AsModel(pydantic.BaseModel):
    b: list[str] | None = None
    a: int = pydantic.Field(gt=3, alias="x")


class Half(TypedDict):
    a: NotRequired[int]
    b: list[str] | None


@pytest.mark.parametrize("tp", [Reordered, AsStruct, AsTypedDict, AsAttrs, AsModel])
def test_equivalent_schemas_have_one_fingerprint(tp: Any) -> None:  # contract: W4
    assert of_type(tp) == of_type(AsDataclass)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (Leaf, Renamed),
        (Leaf, Box[int]),
        (Node, Link),
        (Colour, Shade),
        (int, Number),
        (int, Annotated[int, "gt=3"]),
        (int | None, Optional[int]),  # noqa: UP045
        (Literal["a", "b", 1], Literal[1, "b", "a"]),
        (Id[Article], Id[Article, int]),
    ],
)
def test_irrelevant_changes_keep_the_fingerprint(one: Any, other: Any) -> None:  # contract: W4
    assert of(one) == of(other)


ALL_DIFFERENT: list[Any] = [
    bool, int, float, str, bytes, Decimal, UUID, date, datetime,
    int | None, list[int], list[int | None], list[int] | None, tuple[int, ...], tuple[int], tuple[int, int],
    tuple[int, str], tuple[str, int], dict[str, int], dict[str, list[int]],
    Literal["1"], Literal[1], Literal["1", "2"], Colour, MoreColour, OtherValue, OtherName, Literal["red", "blue"],
    Id[Article], Id[Photo], Id[Article, str], Id[Article, UUID], Leaf, Two, Box[str], Node, Half, AsDataclass,
]  # fmt: skip


def test_each_relevant_change_alters_the_fingerprint() -> None:  # contract: W4, J9
    prints = {str(annotation): of(annotation) for annotation in ALL_DIFFERENT}
    assert len(set(prints.values())) == len(ALL_DIFFERENT)
    assert of(int) != of(int, int)
    assert of_type(make_dataclass("H", [("f1", int)])) != of(int)


@dataclass
class Even:
    odd: Odd | None


@dataclass
class Odd:
    even: Even | None
    n: int


@dataclass
class Pair:
    first: Even
    second: Even


def test_recursion_is_encoded_by_depth() -> None:  # contract: W4
    assert of_type(Even) != of_type(Odd)
    assert len(of_type(Pair)) == 64
    again = make_dataclass("Again", [("second", Even), ("first", Even)])
    assert of_type(Pair) == of_type(again)


def test_canonical_text() -> None:  # contract: W4
    assert canonical_json({"b": 1, "a": ["é"]}) == canonical_json({"a": ["é"], "b": 1})
    assert canonical_json(["a", "b"]) != canonical_json(["b", "a"])


@dataclass
class Frozen:
    """Every kind at once."""

    flag: bool
    money: Decimal | None
    when: list[datetime]
    where: dict[str, tuple[int, ...]]
    colour: Colour
    pick: Literal["a", 2]
    both: tuple[str, bytes]
    node: Node


def test_known_fingerprints_stay() -> None:  # contract: W4
    """Changing these makes all stored jobs with such schemas unknown. That needs a good reason and a release note."""
    assert of_type(Leaf) == "0f1d3891426a1e34c4c86497ecfc32e71a88cb8f2f5b082361a2bb3dff8ae2f2"
    assert of_type(AsDataclass) == "56692d85079a371e71a0e5cc2becb1286e2c046a9186b75c1414f501c9a67228"
    assert of_type(Node) == "9c0a532f2a954beccdbfd3b4704b6d973fcc62a197b58ffd8e7f38deae478051"
    assert of_type(Half) == "7cd1fc8e4e3af584026e54cb0cf12841caab7445435d48a90f4398c870d191d5"
    assert of_type(Frozen) == "1301a48783f9d472ac9645480a2f08cef72106863c7fc0b4bb03d407424a1aee"


# --- fields that came later -------------------------------------------------------------------------------------------


@dataclass
class To:
    to: int


class Plain(msgspec.Struct):
    to: int
    lang: str = "de"


@attrs.define
class Private:
    to: int
    _lang: str = "de"


class Aliased(pydantic.BaseModel):
    to: int
    lang: str = pydantic.Field("de", alias="language")


class Absent(TypedDict):
    to: int
    lang: NotRequired[str]


@pytest.mark.parametrize("later", [Plain, Private, Aliased, Absent])
def test_a_payload_may_lack_what_has_a_default_now(later: Any) -> None:
    # contract: J10, W5
    old, new = wire_type(To, where="job t"), wire_type(later, where="job t")
    assert fits(To, later)
    found = new.decode(old.encode(To(3)))
    assert found == ({"to": 3} if later is Absent else later(3) if later is not Aliased else Aliased(to=3))


def parameters_of(tp: Any) -> Parameters:
    return Parameters([Parameter("value", Parameter.POSITIONAL_ONLY, annotation=tp)], where="job t", names={})


def fits(old: Any, new: Any) -> bool:
    return parameters_of(new).can_read(json.loads(parameters_of(old).schema), {})


def test_only_fields_with_defaults_may_be_added() -> None:
    # contract: J10
    def made(*names: str, **defaults: int) -> Any:
        fields = [(name, int, field(default=value)) for name, value in defaults.items()]
        return make_dataclass("Made", [*((name, int) for name in names), *fields])

    new = made("a", "b", c=1, d=2, e=3)
    assert [fits(made(*names), new) for names in ("ab", "abd", "abce", "a", "ac", "abf")] == [True] * 3 + [False] * 3
    large = made("a", **{f"f{n}": n for n in range(80)})
    assert fits(made("a", *(f"f{n}" for n in range(80) if n % 7)), large)


@dataclass
class Branch:
    size: int
    twigs: list[Branch]


@dataclass
class LabelledBranch:
    size: int | None
    twigs: list[LabelledBranch]
    label: str = ""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (int, int | None),
        (int, float),
        (int, int | str),
        (int | str, int | str | None),
        (set[int], list[int]),
        (Literal["a"], Literal["a", "b"]),
        (Literal["a"], str),
        (list[To], tuple[Plain, ...]),
        (Any, UUID),
        (Any, To),
        (dict[int, To], dict[int, Plain]),
        (str | UUID, str | UUID | bytes),
        (Branch, LabelledBranch),
        (To, Absent),
    ],
)
def test_a_type_fits_a_wider_one_and_not_the_reverse(old: Any, new: Any) -> None:
    # contract: J10
    assert (fits(old, new), fits(new, old)) == (True, False)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (Id[To], Id[Plain]),
        (Id[To], int),
        (list[Id[To]], list[Id[Plain] | None]),
        (int, str),
        (bool, int),
        (str, bytes),
        (str, UUID),
        (Any, bytes),
        (Any, list[bytes]),
        (Any, str | UUID),
        (str, str | UUID),
        (dict[str, int], dict[int, int]),
        (tuple[int, int], tuple[int, int, int]),
    ],
)
def test_types_with_the_same_json_and_another_meaning_never_fit(one: Any, other: Any) -> None:
    # contract: J9 J10
    assert (fits(one, other), fits(other, one)) == (False, False)
