"""Pydantic models in results, signals and published values. tests/user/test_agents.py has the replies of real SDKs."""

# contract: U3

import enum
import json
import sys
from datetime import UTC, datetime
from typing import Annotated, Any
from uuid import UUID, uuid4

import pydantic
import pytest

from rowlock.errors import CorruptPayload, DeclarationError, EncodeError
from rowlock.features.steps.codecs import result_codec
from rowlock.model.payload.codec import wire_type

UNTYPED = result_codec(lambda: None)


class Color(enum.StrEnum):
    RED = "red"


class Event(pydantic.BaseModel, extra="allow"):
    kind: str = pydantic.Field(alias="type")
    note: str | None = None


class Click(Event):
    color: Color = Color.RED
    id: UUID = pydantic.Field(default_factory=uuid4)


class Events(pydantic.RootModel[list[Event]]): ...


class Envelope(pydantic.BaseModel):
    event: Event


class Doubled(pydantic.BaseModel, extra="allow"):
    number: Annotated[int, pydantic.AfterValidator(lambda number: 2 * number)]


class Reply(pydantic.BaseModel):
    parsed: pydantic.BaseModel | dict[Any, Any] | enum.Enum | None = None
    color: Color = Color.RED


def codec(tp: Any) -> Any:
    return wire_type(tp, where="test", open_models=True)


@pytest.mark.parametrize(
    ("tp", "value"),
    [
        (Event, Event(type="a", more={"$model": 1})),
        (Event, Event(type="a", at=datetime(2030, 1, 1, tzinfo=UTC), pair=(1, 2))),
        (Event, Event(type="a", **{"$fields": {"kind": "b"}})),
        (Event, Event.model_construct(kind=None)),
        (Event, Click(type="a")),
        (Click, Click(type="a")),
        (Events, Events([Event(type="a"), Click(type="b")])),
        (Envelope, Envelope(event=Event(type="a", more=1))),
        (Event, Event(type="a", color=Color.RED, more={"$enum": 1})),
        (pydantic.BaseModel, Click(type="a")),
        (list[Reply], [Reply(), Reply(parsed=Click(type="a")), Reply(parsed=Color.RED)]),
        (Reply, Reply.model_construct(parsed={"a": 1})),
        (Reply, Reply.model_construct(parsed=[Click(type="a"), Color.RED])),
        (Doubled, Doubled(number=2)),
        (list[Event | Events] | None, [Event(type="a"), Events([])]),
    ],
)
def test_a_model_comes_back_as_it_was(tp: Any, value: Any) -> None:
    for each in (codec(tp), UNTYPED):
        found = each.decode(each.encode(value))
        assert (found, repr(found)) == (value, repr(value))


def test_a_declared_model_is_plain_json_with_its_defaults() -> None:
    click = Click(type="a", more=None)
    stored = json.loads(codec(Click).encode(click))
    assert stored == {"type": "a", "color": "red", "id": str(click.id), "more": None, "$unset": ["color", "id"]}
    assert codec(counts := pydantic.RootModel[dict[str, int]]).encode(counts({"a": 1})) == '{"a":1}'
    assert codec(Events).decode('[{"type": "a", "more": 1}]') == Events([Event(type="a", more=1)])


def test_a_deploy_can_declare_an_extra_field() -> None:
    class Later(Event):
        pair: tuple[int, int] = pydantic.Field(alias="Pair")

    stored = codec(Event).encode(Event(type="a", Pair=(1, 2)))
    assert codec(Later).decode(stored) == Later(type="a", Pair=(1, 2))


@pytest.mark.parametrize("tp", [Event, Reply, pydantic.BaseModel])
def test_arguments_keep_their_rules(tp: Any) -> None:
    _cached = codec(tp)
    with pytest.raises(DeclarationError):
        wire_type(tp, where="a row")


@pytest.mark.parametrize(
    "value",
    [
        {"type": "a"},
        Event(type="a", token=pydantic.SecretStr("hidden")),
        Event(type="a", more=object()),
        Event(type="a", color=enum.StrEnum("Local", "RED").RED),  # it would come back as a str
        pydantic.create_model("Local", __base__=Event)(type="a"),
    ],
)
def test_what_would_change_or_leak_is_refused(value: Any) -> None:
    with pytest.raises(EncodeError) as raised:
        codec(Event).encode(value)
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize(
    "stored",
    [
        {"type": ["hidden"]},
        {"$fields": {"note": "hidden"}, "$extra": {}},
        {"$model": ["this:s", {}]},
        {"$model": ["pytest.__main__:s", {}]},
        {"$model": ["os:system", "hidden"]},
        {"$model": [f"{__name__}:Events", []]},
        {"$model": [":", {}]},
        {"$model": "hidden"},
        {"$fields": {"$tuple": []}, "$extra": {}},
        {"$fields": {"kind": "a", "cls": "hidden"}, "$extra": {}},
        {"$fields": {"kind": {"$enum": ["builtins:str", "hidden"]}}, "$extra": {}},
        {"$fields": {"kind": {"$enum": ["this:s", "hidden"]}}, "$extra": {}},
        {"$fields": {"kind": {"$enum": [f"{__name__}:Color", "hidden"]}}, "$extra": {}},
        {"$fields": {"kind": {"$enum": 7}}, "$extra": {}},
    ],
)
def test_a_stored_value_that_doesnt_fit_is_reported_and_imports_nothing(stored: Any) -> None:
    with pytest.raises(CorruptPayload) as raised:
        codec(Event).decode(json.dumps({"$tagged": stored}))
    assert "hidden" not in str(raised.value)
    assert not {"this", "pytest.__main__"} & sys.modules.keys()
