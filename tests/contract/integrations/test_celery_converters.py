"""A Celery task becomes a plain job, with the guide's converter, while its calls wait (Y8)."""

import json
from decimal import Decimal

import pytest
from celery import Celery, chord

from rowlock.celery import attach
from support.celery_shop import Shop, shop  # noqa: F401
from support.waiting import wait_until

# ruff: noqa: F811
pytestmark = pytest.mark.databases("sqlite", reason="Y8: converters have no SQL of their own")


@pytest.fixture
def old(shop: Shop):
    """The tasks `notify` and `ship`, and what they have got."""
    seen = []
    shop.celery.conf.task_routes = {"notify": {"queue": "mail"}}

    @shop.task()
    def notify(text):
        seen.append(text)

    @shop.task()
    def ship():
        seen.append("shipped")
        return "parcel"

    return notify, ship, seen


def run_converted(app_factory, convert=lambda value: value) -> list[object]:
    """Run the waiting calls of `notify` as a plain job, and return their arguments."""
    app, seen = app_factory(), []
    attach(Celery("new", fixups=[], set_as_current=False), app)

    def from_celery(args, kwargs, message):
        return notify.prepare(*map(convert, args), **kwargs)

    @app.job(name="notify", queue="mail", accepts=[from_celery], max_attempts=1, timeout="30s")
    def notify(text):
        seen.append(text)

    app.run_burst()
    return seen


@pytest.mark.parametrize(
    ("send", "reason", "after_replay"),
    [
        (lambda notify, ship: (notify.si("a") | ship.si()).delay(), "a chain", ["a", "shipped"]),
        (lambda notify, ship: notify.apply_async(["a"], link=ship.si()), "callbacks", ["a", "shipped"]),
        (
            lambda notify, ship: chord([notify.si("a"), notify.si("a")], ship.si()).delay(),
            "a chord",
            [*"aa", "shipped"],
        ),
        (lambda notify, _: notify.apply_async(["a"], argsrepr="(hidden)"), "masked", ["a"]),
        (lambda notify, _: notify.apply_async([], {"text": "a"}, kwargsrepr=""), "masked", ["a"]),
        (lambda notify, _: notify.delay([Decimal("9.50")]), "Decimal", [[Decimal("9.50")]]),
        (lambda notify, _: notify.apply_async(["a"], expires=-1), "expired", []),
    ],
)
def test_a_call_that_a_plain_job_would_get_wrong_is_blocked(shop: Shop, app_factory, old, send, reason, after_replay):
    notify, ship, seen = old
    send(notify, ship)
    assert run_converted(app_factory) == []
    job = shop.jobs(job="notify")[0]
    assert job.state == "blocked"
    assert reason in str(shop.app.jobs.explain(job.id))
    shop.app.jobs.replay(state="blocked")
    with shop.worker(queues=["celery", "mail"]):
        wait_until(lambda: len(seen) >= len(after_replay))
        shop.idle()
    assert seen == after_replay


def test_plain_calls_and_the_end_of_a_chain_run(shop: Shop, app_factory, old):
    notify, ship, _ = old
    notify.apply_async([json.dumps({"__type__": "text"})], expires=3_600)
    (ship.s() | notify.s()).delay()
    with shop.worker(queues=["celery"]):
        wait_until(lambda: len(shop.jobs(job="notify")) == 2)
    assert sorted(run_converted(app_factory)) == ["parcel", '{"__type__": "text"}']


def test_a_converter_can_decode_a_value_itself(app_factory, old):
    old[0].delay(Decimal("9.50"))
    assert run_converted(app_factory, lambda price: price["__value__"]) == ["9.50"]
