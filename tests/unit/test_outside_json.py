"""A class reads another program's JSON by its own rules, and `insert` writes what it will read."""

# contract: Q4, Q12

import enum
import json
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from rowlock import JobGroup, QueueTable, Signal
from rowlock.errors import CorruptPayload, DeclarationError, EncodeError
from rowlock.features.queue_tables.model.rows import Codec, codec_of
from rowlock.features.steps.codecs import signal_type
from rowlock.model.payload.codec import wire_type

INBOX = QueueTable(
    sa.Table("inbox", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text)),
    id="id",
    payload="body",
)


def codec(annotation: Any) -> Codec:
    return codec_of(annotation, INBOX, where="test", names={})


def encode(value: Any) -> Any:
    write = codec(type(value)).encode
    assert write is not None
    return write(value)


def model_with(annotation: Any, default: Any = ...) -> Any:
    return pydantic.create_model("Model", a=(annotation, default))


class Cat(BaseModel, str_to_lower=True):
    kind: Literal["cat"]
    a: str = "Tom"


class Dog(BaseModel, extra="forbid"):
    kind: Literal["dog"]


class Paid(BaseModel):
    a: Decimal | None = None
    b: float = Field(0, alias="B")
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] | None = None


class Open(BaseModel, extra="allow"):
    a: datetime | int | None = None


class Tree(BaseModel, strict=True):
    a: "list[Tree] | UUID | bytes" = b""  # noqa: UP037 - a quoted one is the case


ODD_VALUES = ["NaN", "1e400", "9.950000000000000000001", str(10**30), '"\\ud800"', '"2030-01-01T00:00:00"', "{"]
KEYS = st.sampled_from(["a", "b", "B", "pet", "kind", "$model", "$tagged", "$fields", "$unset"])
JSON_TEXTS = st.recursive(
    st.sampled_from([*ODD_VALUES, "null", "true", '"cat"', '"dog"', '"ANN"', '"1"', "0.5"]) | st.integers().map(str),
    lambda inner: (
        st.lists(inner, min_size=1, max_size=2).map(lambda items: f"[{','.join(items)}]")
        | st.lists(st.tuples(KEYS, inner), max_size=3).map(
            lambda pairs: "{" + ",".join(f'"{key}":{value}' for key, value in pairs) + "}"
        )
    ),
    max_leaves=6,
)


@pytest.mark.parametrize("model", [Paid, Open, Tree, Cat, pydantic.RootModel[Any]])
@settings(max_examples=200)
@given(text=JSON_TEXTS)
@example(text='{"a": 9.950000000000000000001, "B": NaN, "pet": {"kind": "cat", "a": "ANN"}, "$unset": ["other"]}')
@example(text='{"$tagged": {"$model": ["os:Path", {}]}, "kind": "cat"}')
def test_a_row_gives_what_pydantic_returns_or_is_refused_like_it(model: Any, text: str) -> None:
    expected = actual = None
    with suppress(pydantic.ValidationError):
        expected = model.model_validate_json(text)
    with suppress(CorruptPayload):
        actual = codec(model).decode(text)
    assert repr(actual) == repr(expected)
    assert actual is None or expected is None or actual.model_fields_set == expected.model_fields_set


@dataclass
class Plain:
    name: str

    def __post_init__(self) -> None:
        self.name += "!"


class Struct(msgspec.Struct):
    name: str

    def __post_init__(self) -> None:
        self.name += "!"


@attrs.define
class Converted:
    name: str = attrs.field(converter=lambda name: f"{name}!")


class Validated(BaseModel):
    name: Annotated[str, pydantic.AfterValidator(lambda name: f"{name}!")]


CHANGING = pytest.mark.parametrize("cls", [Plain, Struct, Converted, Validated])


@CHANGING
def test_a_validators_result_stays_at_any_depth_but_not_in_a_jobs_arguments(cls: Any) -> None:
    @dataclass
    class Outer:
        inner: dict[str, list[cls | int]]

    assert codec(cls).decode('{"name": "a"}').name == "a!"
    assert codec(Outer).decode('{"inner": {"x": [{"name": "a"}, 1]}}') == Outer({"x": [cls(name="a"), 1]})
    assert wire_type(cls, where="test").decode('{"name": "a"}').name == "a"


@CHANGING
def test_insert_refuses_a_value_that_would_be_changed_twice(cls: Any) -> None:
    with pytest.raises(EncodeError):
        encode(cls(name="a"))


@pytest.mark.parametrize(
    "value",
    [
        model_with(bytes)(a=b"\xff"),
        model_with(int, Field(0, serialization_alias="A"))(a=1),
        model_with(int, Field(0, exclude=True))(a=1),
        model_with(UUID, Field(default_factory=uuid4, exclude=True))(),
        model_with(Annotated[float, pydantic.PlainSerializer(lambda a: round(a, 0))])(a=0.4),
        model_with(pydantic.SecretStr)(a="password"),
    ],
)
def test_insert_refuses_a_model_that_loses_a_value_and_a_secret(value: Any) -> None:
    with pytest.raises(EncodeError):
        encode(value)


class Speed(enum.Enum):
    SLOW = "slow"


class Fish(BaseModel):
    kind: Literal["fish"] = "fish"


class Defaults(BaseModel, use_enum_values=True):
    pet: Fish | Dog = Field(default_factory=Fish, discriminator="kind")
    speed: Speed = Speed.SLOW
    name: str = Field("", min_length=1)
    id: UUID = Field(default_factory=uuid4)
    note: str | None = None


@pytest.mark.parametrize("value", [Paid(B=2, pet=Cat(kind="cat", a="A")), Open(a=1, more=[2]), Defaults(note=None)])
def test_an_inserted_model_comes_back_with_its_unset_fields(value: BaseModel) -> None:
    stored = codec(type(value)).decode(encode(value))
    assert (stored, stored.model_fields_set) == (value, value.model_fields_set)


def test_insert_takes_a_time_in_the_repeated_hour() -> None:
    value = model_with(datetime)(a=datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")))
    assert codec(type(value)).decode(encode(value)).a.timestamp() == value.a.timestamp()


def test_insert_writes_aliases_and_defaults_for_other_programs() -> None:
    assert json.loads(encode(Paid(a=Decimal(1)))) == {"a": "1", "B": 0, "$unset": ["B"]}


def test_a_model_that_could_import_code_is_refused_at_the_declaration() -> None:
    plugins = model_with(list[model_with(pydantic.ImportString)])

    def load(body: plugins) -> None: ...

    with pytest.raises(DeclarationError, match="ImportString"):
        JobGroup().subscribe(INBOX)(load)


def test_an_operator_sees_the_keys_that_a_signals_model_reads() -> None:
    cat = '{"kind": "cat", "a": str}'
    expected = f'{{"B": float, "a": Decimal | None, "pet": {cat} | {{"kind": "dog"}} | None}}'
    assert signal_type(Signal[Paid]("paid with a pet")) == expected


@pytest.mark.parametrize(
    ("annotation", "valid", "invalid"),
    [
        (Annotated[int, msgspec.Meta(gt=0)], 5, -5),
        (Annotated[float, msgspec.Meta(le=1)], 1, 1.5),
        (Annotated[int, msgspec.Meta(multiple_of=5)] | None, None, 7),
        (Annotated[str, msgspec.Meta(pattern=r"^\w+$")], "a", "../../etc/passwd"),
        (Annotated[list[int], msgspec.Meta(min_length=1)], [1], []),
        (list[Annotated[str, msgspec.Meta(max_length=1)]], ["a"], ["a", "bc"]),
        (Annotated[dict[str, int], msgspec.Meta(max_length=1, title="Counts")], {"a": 1}, {"a": 1, "b": 2}),
    ],
)
def test_outside_json_obeys_the_constraints_of_msgspec(annotation: Any, valid: Any, invalid: Any) -> None:
    refund: Any = msgspec.defstruct("Refund", [("a", annotation)])
    assert codec(refund).decode(json.dumps({"a": valid})) == refund(valid)
    with pytest.raises(CorruptPayload, match=r"\.a.*constraint") as refused:
        codec(refund).decode(json.dumps({"a": invalid}))
    assert "passwd" not in str(refused.value)
    with pytest.raises(EncodeError):
        encode(refund(invalid))
    arguments = wire_type(refund, where="test", localns={})
    assert arguments.decode(json.dumps({"a": invalid})) == refund(invalid), "a stored job stays readable"


@pytest.mark.parametrize("limit", [1e6, 2**64 - 1])
def test_a_constraint_that_msgspec_cannot_apply_refuses_no_value(limit: float) -> None:
    refund: Any = msgspec.defstruct("Refund", [("a", Annotated[int, msgspec.Meta(le=limit)])])
    assert codec(refund).decode('{"a": 3}') == refund(3)
