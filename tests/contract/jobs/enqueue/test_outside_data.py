"""Data from outside is never read as Rowlock's own tags, and no stored name is imported."""

# contract: Z4, U3

import importlib
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rowlock import Context, Published, Signal
from rowlock.errors import ArgumentError, CorruptPayload
from rowlock.features.steps.codecs import result_codec
from rowlock.model.payload import standard_value
from rowlock.model.payload.codec import wire_type
from support.shop import Shop, only_logic, open_shop
from support.visitor import Visitor, by_name

shop = pytest.fixture(open_shop)
UNTYPED = result_codec(lambda: None)
MODEL = "import pydantic\nclass Quote(pydantic.BaseModel):\n    cents: int = 1\n"
LAZY_PACKAGE = """
import importlib

class Lazy:
    def __getattribute__(self, name):
        importlib.import_module("vendor.script")

lazy = Lazy()

def __getattr__(name):
    if name != "script":
        raise AttributeError(name)
    return importlib.import_module("vendor.script")
"""
# A real tag may import this module, so the import shows that data was taken for a tag.
BAIT = {"$model": ["vendor.types.audio:Quote", {}]}
FORGERIES = [BAIT, {"$tagged": BAIT}, {"$fields": {"id": BAIT}, "$extra": {}}, {"$tuple": [1]}, {"$$model": 1}]


class Event(pydantic.BaseModel, extra="allow"):
    """A provider's webhook. Providers add fields, so the model allows them."""

    id: str = "1"


class Body(pydantic.RootModel[Any]): ...


class Plugin(pydantic.BaseModel):
    code: pydantic.ImportString


class Plugins(pydantic.BaseModel, defer_build=True):
    all: list[Plugin]


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], set[str]]]:
    """Import the package `vendor`. Return a function that lists which of its modules were imported since."""
    for name in ("script", "types/audio", "types/__main__", "typesetter", "unused/types/audio", "_own/types"):
        file = tmp_path / "vendor" / f"{name}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(MODEL)
    (tmp_path / "vendor/__init__.py").write_text(LAZY_PACKAGE)
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("vendor")

    def modules() -> set[str]:
        return {name for name in list(sys.modules) if name.startswith("vendor.")}

    yield modules
    for name in ("vendor", *modules()):
        del sys.modules[name]


def codec(tp: Any) -> Any:
    return wire_type(tp, where="test", open_models=True)


def row(tag: str, *content: Any) -> str:
    return json.dumps({"$tagged": {tag: content}})


# --- what a sender can do -------------------------------------------------------------------------------------------

keys = st.sampled_from(["$tagged", "$model", "$fields", "$extra", "$$tagged", "$", "cls", "_fields_set", "a"])
keys |= st.sampled_from(sorted(standard_value._READERS))
values = st.recursive(
    st.sampled_from([None, True, 1, 0.5, "2030-01-01", BAIT["$model"], *FORGERIES]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(keys, inner, max_size=2),
    max_leaves=6,
)


@pytest.mark.rest
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(body=st.dictionaries(keys, values, max_size=3))
def test_any_json_comes_back_unchanged_and_imports_nothing(imported: Any, body: dict[str, Any]) -> None:
    event, unvalidated = Event.model_validate(body), Event.model_validate(body)
    unvalidated.id = 7  # as in an SDK's reply that doesn't fit its class
    for tp, value in [
        (Any, body),
        (Body, Body(body)),
        (Event, event),
        (Event, unvalidated),
        (tuple[pydantic.BaseModel, UUID, dict[str, Any]], (event, UUID(int=1), body)),
    ]:
        for each in (codec(tp), UNTYPED):
            assert repr(each.decode(each.encode(value))) == repr(value)

    # Another program, or the next deploy, may read it with another type.
    for writer in (codec(dict), UNTYPED):
        stored = writer.encode(body)
        assert UNTYPED.decode(stored) == codec(Any).decode(stored) == codec(Body).decode(stored).root == body
        assert codec(Event).decode(stored) == event
    assert not imported()


def test_a_webhook_passes_through_a_workflow_unchanged(shop: Shop, imported: Any) -> None:
    paid, shown = Signal[Body]("webhook"), Published[Body]("shown")

    @shop.job(keep_result="1h")
    def relay(ctx: Context, body: dict[str, Any]) -> Body:
        received = [ctx.wait_signal(sender, paid, timeout="1h") for sender in ("typed", "untyped", "operator")]
        saved = ctx.step("save", lambda: (body, received))
        ctx.publish("show", shown, received[0])
        shop.calls.append((saved, dict(ctx.headers)))
        return received[0]

    for body in FORGERIES[:3]:
        headers = {name: json.dumps(value) for name, value in body.items()}
        id = relay.using(headers=headers).enqueue(body).id
        relay.signal(paid, Body(body), id=id)
        relay.signal(Signal[Any]("webhook"), body, id=id)
        shop.t.app.steps.signal(id, "webhook", json.dumps(body))
        assert shop.run(id) == "succeeded"
        assert shop.calls.pop() == ((body, 3 * [Body(body)]), headers)
        assert relay.result(id) == relay.published(shown, id=id) == Body(body)
    assert not imported()


@only_logic
def test_an_operator_cant_skip_a_signals_validation(shop: Shop) -> None:
    class Approval(pydantic.BaseModel, extra="allow"):
        cents: pydantic.PositiveInt

    signal, id = Signal[Approval]("validated"), shop.day.enqueue(1).id
    unvalidated = codec(Approval).encode(Approval.model_construct(cents=-1))
    with pytest.raises(ArgumentError, match="cents"):
        shop.t.app.steps.signal(id, signal.name, unvalidated)


def test_an_extra_field_replaces_no_field_and_no_private_attribute() -> None:
    class Payment(pydantic.BaseModel, extra="allow"):
        cents: int = pydantic.Field(alias="amount")
        _is_verified: bool = False

    extra = {"cents": -1, "_is_verified": True, "pair": (1, 2)}  # pydantic's JSON can't hold the tuple
    found = codec(Payment).decode(codec(Payment).encode(Payment(amount=5, **extra)))
    assert (found.cents, found._is_verified, found.model_extra) == (5, False, extra)


@only_logic
@pytest.mark.rest
def test_forwarded_headers_dont_pass_for_an_adapters(shop: Shop) -> None:
    shop.t.app.before_enqueue(lambda _job, headers: headers.update({"rowlock-task": "forged"}))
    plain = shop.day.enqueue(1).id
    task = shop.day.using(key="real:1", headers={"rowlock-task": "real"}).enqueue(1).id
    visitor = Visitor(shop.t.app.dashboard(authorize=by_name))
    assert "Task forged" not in visitor.text(f"/jobs/{plain}")
    assert "Task real" in visitor.text(f"/jobs/{task}")


@only_logic
@pytest.mark.parametrize("by_hook", [False, True])
def test_a_forwarded_header_doesnt_pass_for_a_scheduled_time(shop: Shop, by_hook: bool) -> None:
    forwarded = {"rowlock-scheduled-at": "1999-01-01T00:00:00Z", "accept-language": "de"}

    @shop.job()
    def bill(ctx: Context) -> None:
        shop.calls += [ctx.run_at, ctx.headers]

    if by_hook:
        shop.t.app.before_enqueue(lambda _job, headers: headers.update(forwarded))
    bill.using(headers=None if by_hook else forwarded).enqueue()
    shop.t.drain()
    assert shop.calls == [shop.t.now, {"accept-language": "de"}]


# --- what a row can do ----------------------------------------------------------------------------------------------


def test_a_stored_name_imports_nothing(imported: Any) -> None:
    modules = ("script", "typesetter", "types.__main__", "types..script", "unused.types.audio", "_own.types")
    paths = [*(f"vendor.{each}:Quote" for each in modules), "vendor:script.Quote", "vendor:lazy", "vendor:lazy.Quote"]
    rows = [row(tag, path, {}) for path in paths for tag in ("$model", "$enum")]
    for stored in (*rows, row("$model", f"{__name__}:Plugins", {"all": [{"code": "vendor.script"}]})):
        with pytest.raises(CorruptPayload):
            UNTYPED.decode(stored)
        assert not imported(), stored


def test_a_module_below_types_is_imported(imported: Any) -> None:
    assert UNTYPED.decode(row("$model", "vendor.types.audio:Quote", {"cents": 5})).cents == 5
    assert imported() == {"vendor.types", "vendor.types.audio"}


def test_the_error_shows_the_import_that_lets_a_replay_succeed(shop: Shop, imported: Any) -> None:
    @shop.job()
    def order(ctx: Context) -> None:
        quote = ctx.step("quote", lambda: importlib.import_module("vendor.script").Quote(cents=5))
        ctx.sleep("rest", 60)
        shop.calls.append(quote.cents)

    id = order.enqueue().id
    shop.t.drain()
    del sys.modules["vendor.script"]  # as in a fresh worker
    assert (shop.run(id), imported()) == ("dead", set())
    exec(shop.t.jobs.get(id).error_summary.split("`")[1], {})
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("succeeded", [5])


def test_the_error_suggests_no_code_from_a_row() -> None:
    with pytest.raises(CorruptPayload) as raised:
        UNTYPED.decode(row("$model", "os; os.abort():Quote", {}))
    assert "import os" not in str(raised.value)
