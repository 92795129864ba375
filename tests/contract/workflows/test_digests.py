"""The digests of a step's arguments cost little, never fail the step, and are erased with the arguments."""

# contract: U33

from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Context
from rowlock.features.steps.attempt.digests import Digester
from rowlock.store import schema
from support.resumed import assert_stops, assert_succeeds
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)


def saved_digests(shop: Shop, id: int) -> list[str]:
    """Return what a job's rows hold about arguments: the digests of its steps, and its notes."""
    step = schema.step.c
    with shop.engine.connect() as connection:
        rows = connection.execute(sa.select(step.number, step.value, step.digests).where(step.job_id == id)).all()
    return [row.digests or row.value for row in rows if row.digests or row.number < 0]


@pytest.mark.sql
@pytest.mark.parametrize("drop_arguments", [True, False])
def test_drop_arguments_erases_the_digests_at_the_success(shop: Shop, drop_arguments: bool) -> None:
    failures = [ConnectionError()]

    def check(pin: str) -> None:
        if pin == "0815" and failures:
            raise failures.pop()

    @shop.job(drop_arguments=drop_arguments)
    def check_all(ctx: Context, pins: list[str]) -> None:
        for number, pin in enumerate(pins):
            ctx.step(f"check:{number}", check, pin)

    id = check_all.enqueue(["4711", "0815"]).id
    shop.t.drain()
    assert len(saved_digests(shop, id)) > 1  # the saved step, and the notes of the failed one
    assert_succeeds(shop, id)
    assert bool(saved_digests(shop, id)) is not drop_arguments


@only_logic
@pytest.mark.parametrize("how", ["child", "numbered child", "children"])
def test_a_parent_keeps_no_digest_of_arguments_that_its_child_drops(shop: Shop, how: str) -> None:
    @shop.job(drop_arguments=True)
    def set_pin(pin: str) -> None: ...

    @shop.job()
    def issue_card(ctx: Context) -> None:
        if how == "children":
            ctx.children("pins", [set_pin.prepare("4711")])
        else:
            ctx.child("pin" if how == "child" else "pin:0", set_pin.prepare("4711"))

    id = issue_card.enqueue().id
    assert_succeeds(shop, id)
    assert saved_digests(shop, id) == []


@only_logic
def test_children_that_drop_their_arguments_are_compared_if_their_parent_does_so_too(shop: Shop) -> None:
    @shop.job(drop_arguments=True)
    def close(order: int) -> None:
        shop.calls.append(order)

    @shop.job(drop_arguments=True)
    def close_all(ctx: Context) -> None:
        for number, order in enumerate([each for each in (41, 42, 43) if each not in shop.calls]):
            ctx.child(f"close:{number}", close.prepare(order))

    assert_stops(shop, close_all.enqueue().id, "'close:0'")


@only_logic
def test_only_compared_steps_have_digests_and_those_differ_for_each_job(shop: Shop) -> None:
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.step("charge", str, 41)
        ctx.child("report", shop.day.prepare(11))
        ctx.step("mail:0", str, 41)

    ids = [order.enqueue().id for _ in range(2)]
    for id in ids:
        assert_succeeds(shop, id)
    [first], [second] = (saved_digests(shop, id) for id in ids)
    assert first != second


def refuse(*_: object) -> Any:
    raise RuntimeError("This value must not be read.")


@only_logic
def test_no_argument_makes_a_step_fail(shop: Shop) -> None:
    methods = dict.fromkeys(["__str__", "__repr__", "__iter__", "__len__", "__getitem__"], refuse)
    cycle: list[object] = []
    cycle.append(cycle)
    arguments = [
        *(type("Secret", (type(value),), methods)(value) for value in ("a", b"a", 7, (7,))),
        type("LooksLikeAModel", (), {"save_base": None})(),
        type("Unhashable", (type,), {"__hash__": None})("Odd", (), {})(),
        cycle,
        10**5000,
        "\ud800",
    ]

    @shop.job()
    def send(ctx: Context) -> None:
        for number, argument in enumerate(arguments):
            ctx.step(f"send:{number}", lambda _: shop.calls.append("sent"), argument)
        ctx.sleep("pause", 60)

    assert_succeeds(shop, send.enqueue().id)
    assert len(shop.calls) == len(arguments)


@pytest.mark.parametrize("convert", [str, str.encode])
def test_only_the_ends_and_the_length_of_a_long_text_are_read(convert: Any) -> None:
    def digests(start: str, middle: str, end: str) -> object:
        padding = "." * 100_000
        return Digester("key").of_call(print, [convert(start + padding + middle + padding + end)], {}).digests

    assert digests("a", "a", "a") == digests("a", "b", "a")
    assert digests("a", "a", "a") not in [digests("b", "a", "a"), digests("a", "aa", "a"), digests("a", "a", "b")]
