"""`frozendict`, sentinels, generic aliases and a TypedDict's `extra_items` in payloads and results."""

# contract: W1

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, Never, NotRequired, ReadOnly, TypedDict, Unpack

import attrs
import msgspec
import pydantic
import pytest

from rowlock.errors import CorruptPayload, DeclarationError, EncodeError
from rowlock.features.steps.codecs import result_codec
from rowlock.model.payload.codec import wire_type
from rowlock.model.payload.compatibility import loses_type, schema_fits
from rowlock.model.payload.parameters import Parameters
from rowlock.model.payload.signature import read_parameters

KEEP = sentinel("KEEP")
OTHER = sentinel("OTHER")
UNTYPED = result_codec(lambda: None)


def codec(tp: Any) -> Any:
    return wire_type(tp, where="job t")


def carried(tp: Any, value: Any) -> Any:
    return codec(tp).decode(codec(tp).encode(value))


def schema(tp: Any) -> Any:
    return json.loads(codec(tp).schema)


def parameters_of(function: Any) -> Parameters:
    return Parameters(read_parameters(function, job="job t", names={}), where="job t", names={})


# --- frozendict ------------------------------------------------------------------------------------------------


class Stock(TypedDict):
    apples: int


class Reply(pydantic.BaseModel, extra="allow"):
    body: Any = KEEP


@pytest.mark.parametrize("tp", [Any, dict, dict[str, Any], Mapping[str, Any], Stock | dict[str, Any], frozendict])
def test_a_frozendict_is_stored_as_a_dict(tp: Any) -> None:
    assert codec(tp).encode(frozendict(a=[frozendict(b=1)])) == codec(tp).encode({"a": [{"b": 1}]})


def test_the_annotation_decides_whether_a_frozendict_arrives() -> None:
    assert repr(carried(Stock, frozendict(apples=3))) == "{'apples': 3}"
    assert repr(carried(frozendict[int, Decimal], {7: Decimal(1)})) == repr(frozendict({7: Decimal(1)}))
    assert carried(set[frozendict[str, int]], {frozendict(a=1)}) == {frozendict(a=1)}
    assert codec(frozendict[str, int]).fingerprint == codec(dict[str, int]).fingerprint


@pytest.mark.parametrize("value", [{"fee": Decimal(1)}, {7: "a"}, {"$UUID": "a"}])
def test_an_untyped_result_stores_a_frozendict_as_a_dict(value: Any) -> None:
    assert UNTYPED.encode(frozendict(value)) == UNTYPED.encode(value)
    assert UNTYPED.decode(UNTYPED.encode(Reply(body=frozendict(value)))).body == value


@pytest.mark.parametrize("value", [{frozendict(a=1)}, {(frozendict(a=1),): 2}])
def test_an_untyped_result_refuses_a_frozendict_that_must_stay_hashable(value: Any) -> None:
    with pytest.raises(EncodeError, match="frozendict"):
        UNTYPED.encode(value)


# --- sentinels -------------------------------------------------------------------------------------------------

type Patch[T] = T | KEEP


@dataclass
class DataChange:
    id: int = 1
    email: str | KEEP | None = KEEP


class StructChange(msgspec.Struct):
    id: int = 1
    email: Patch[str | None] = KEEP


@attrs.define
class AttrsChange:
    id: int = 1
    email: Patch[str] | None = KEEP


class ModelChange(pydantic.BaseModel):
    id: int = 1
    email: str | pydantic.MISSING | None = pydantic.MISSING


@pytest.mark.parametrize("cls", [DataChange, StructChange, AttrsChange, ModelChange])
def test_a_field_with_its_default_sentinel_is_left_out(cls: Any) -> None:
    for value in cls(), cls(email=None), cls(email="a@example.org"):
        assert carried(cls, value) == value
    assert codec(cls).encode(cls(id=2, email=cls().email)) == '{"id":2}'
    assert schema(cls)[1]["email"] == ["may be absent", ["optional", "str"]]


def test_a_default_sentinel_of_a_model_in_an_untyped_result_comes_back() -> None:
    assert UNTYPED.decode(UNTYPED.encode(Reply(more=1))).body is KEEP


def test_a_factory_is_no_sentinel() -> None:
    @dataclass
    class Tagged:
        tags: list[str] = field(default_factory=list)
        note: str | KEEP = KEEP

    assert schema(Tagged)[1]["tags"] == ["list", "str"]


def test_passing_the_default_sentinel_is_like_leaving_it_out() -> None:
    def update(email: str | KEEP | None = KEEP, /, name=KEEP, age: Annotated[int | KEEP, "years"] = KEEP) -> Any:
        return email, name, age

    parameters = parameters_of(update)
    assert parameters.bind((KEEP, KEEP, 3), {}) == parameters.bind((), {"name": KEEP, "age": 3}) == {"age": 3}
    assert parameters.call(update, {"age": 3}, None) == (KEEP, KEEP, 3)
    assert parameters.bind((None,), {}) == {"email": None}


def test_a_sentinel_that_is_no_default_is_refused() -> None:
    def update(email: str | KEEP | OTHER = KEEP) -> None: ...
    def find() -> int | KEEP: ...

    parameters = parameters_of(update)
    with pytest.raises(EncodeError, match=r"parameter email: .*sentinel"):
        parameters.encode(parameters.bind((OTHER,), {}))
    with pytest.raises(EncodeError, match=r"\.email: .*sentinel"):
        codec(DataChange).encode(DataChange(email=OTHER))
    with pytest.raises(DeclarationError, match="KEEP can't be stored"):  # before the step has any effect
        result_codec(find)
    with pytest.raises(DeclarationError, match="KEEP can't be stored"):
        codec(KEEP | None)


# --- generic aliases -------------------------------------------------------------------------------------------


class Page[T](pydantic.BaseModel):
    items: list[T]


type ByKey[V, K] = dict[K, V]
type Labelled[T, L] = tuple[L, T]
type Unused[T, U] = list[U]
type Same[T] = T
type Defaulted[T = int, U = list[T]] = tuple[U, T] | None
type Nested[A, B] = list[ByKey[Labelled[B, A], str]]
type Framed[T, *Ts, U] = tuple[U, *Ts, T]
type Paged[U, T] = Page[T]


@pytest.mark.parametrize(
    ("alias", "meant"),
    [
        (ByKey[int, str], dict[str, int]),
        (Labelled[float, int], tuple[int, float]),
        (Unused[int, str], list[str]),
        (Same[int], int),
        (Defaulted[str], tuple[list[str], str] | None),
        (Defaulted, tuple[list[int], int] | None),
        (Defaulted | str, tuple[list[int], int] | str | None),
        (Nested[int, str], list[dict[str, tuple[int, str]]]),
        (Framed[int, str, bool, float], tuple[float, str, bool, int]),
        (Framed[int, float], tuple[float, int]),
        (Paged[str, int], Page[int]),
    ],
    ids=str,
)
def test_an_alias_binds_its_arguments_in_the_order_of_its_brackets(alias: Any, meant: Any) -> None:
    assert schema(alias) == schema(meant)


# --- extra_items -----------------------------------------------------------------------------------------------


class Plain(TypedDict):
    amount: int


class Charge(TypedDict, extra_items=Decimal):
    amount: int


class Inherited(Charge): ...


class Quoted(TypedDict, extra_items="ReadOnly[Decimal]"):
    amount: int


class Open[T](TypedDict, extra_items=ReadOnly[T]):
    amount: int


class Bound(Open[Decimal]): ...


class Closed(Open[Decimal], closed=True): ...


class Nothing(TypedDict, extra_items=Never):
    amount: int


class Named(Charge):
    fee: NotRequired[Decimal]


class Retyped(Open[Decimal]):
    fee: NotRequired[str]


class Tree(TypedDict, extra_items="Tree"): ...


@pytest.mark.parametrize("tp", [Charge, Inherited, Quoted, Open[Decimal], Bound])
def test_further_keys_are_stored_and_checked(tp: Any) -> None:
    assert carried(tp, {"fee": Decimal("0.5"), "amount": 5}) == {"amount": 5, "fee": Decimal("0.5")}
    for wrong in {"amount": 5, "fee": []}, {"amount": 5, 7: Decimal(1)}, {"fee": Decimal(1)}:
        with pytest.raises(EncodeError):
            codec(tp).encode(wrong)
    with pytest.raises(CorruptPayload):
        codec(tp).decode('{"amount":5,"fee":[]}')


def test_further_keys_can_be_recursive() -> None:
    assert carried(Tree, {"a": {"b": {}}}) == {"a": {"b": {}}}
    assert schema_fits(schema(Tree), schema(Tree))


@pytest.mark.parametrize("tp", [Closed, Nothing])
def test_a_closed_dict_has_no_further_keys(tp: Any) -> None:
    assert codec(tp).fingerprint == codec(Plain).fingerprint != codec(Charge).fingerprint
    with pytest.raises(EncodeError, match="1 field that the schema doesn't know"):
        codec(tp).encode({"amount": 5, "fee": Decimal(1)})


def test_stored_jobs_fit_if_each_key_keeps_its_type() -> None:
    for old, new in (Plain, Charge), (Charge, Named), (Named, Charge), (Open[int], Open[float]):
        assert schema_fits(schema(old), schema(new))
    for old, new in (Charge, Plain), (Charge, Open[str]), (Charge, Retyped), (Retyped, Charge):
        assert not schema_fits(schema(old), schema(new))
    assert not loses_type(schema(Plain), schema(Charge))
    assert loses_type(schema(Charge), schema(Open[Any]))


def test_unpack_takes_further_keywords() -> None:
    def charge(**amount: Unpack[Charge]) -> Any:
        return amount

    parameters = parameters_of(charge)
    given = {"amount": 5, "fee": Decimal(1)}
    assert parameters.call(charge, parameters.decode(parameters.encode(parameters.bind((), given))), None) == given
