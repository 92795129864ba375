"""A test of the kit depends neither on the application's lifespan, nor on the real time (X1)."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import pytest

from rowlock import App, Context, Every
from rowlock.testing import TestApp


class Shop:
    """An application that notes its lifespan's setup and teardown, and the state that its jobs get."""

    def __init__(self) -> None:
        self.events: list[object] = []
        self.app = App("sqlite:////nowhere/at/all.db", max_attempts=1, timeout=30, lifespan=self.lifespan)

        @self.app.job(name="charge")
        def charge(ctx: Context) -> None:
            self.events.append(ctx.state)

        self.charge = charge

    @asynccontextmanager
    async def lifespan(self) -> AsyncGenerator[str]:
        self.events.append("setup")
        yield "real"
        self.events.append("teardown")


@pytest.mark.parametrize("state", ["fake", None])
def test_a_state_replaces_the_lifespan(state: object) -> None:  # contract: X1
    shop = Shop()
    with TestApp(shop.app, state=state) as t:
        for _ in range(2):
            shop.charge.enqueue()
            t.drain()
        t.sweep()
    assert shop.events == [state, state]


async def test_a_state_replaces_the_lifespan_in_an_async_test() -> None:  # contract: X1
    shop = Shop()
    async with TestApp(shop.app, state="fake") as t:
        await shop.charge.aenqueue()
        await t.adrain()
    assert shop.events == ["fake"]


def test_a_real_worker_gets_the_state_too() -> None:  # contract: X1
    shop = Shop()
    with TestApp(shop.app, state="fake") as t, t.worker():
        shop.charge.enqueue()
    assert shop.events == ["fake"]


def test_a_later_test_without_a_state_runs_the_lifespan() -> None:  # contract: X1
    shop = Shop()
    for options in ({"state": "fake"}, dict[str, Any]()):
        with TestApp(shop.app, **options) as t:
            shop.charge.enqueue()
            t.drain()
    assert shop.events == ["fake", "setup", "real", "teardown"]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("unit", "period"), [("hourly", "1h"), ("daily", "1d"), ("interval", "1h")])
def test_a_period_has_one_run_whenever_the_test_begins(unit: str, period: str, is_stored: bool) -> None:
    # contract: X1 T6
    minute = (datetime.now(UTC).minute + 30) % 60  # so the run is at least half an hour late
    when = {"hourly": f"{minute} * * * *", "daily": f"{minute} 0 * * *", "interval": Every("1h")}[unit]
    shop = Shop()
    if not is_stored:
        shop.app.schedule("refresh", shop.charge.prepare(), when, catch_up="none")
    with TestApp(shop.app) as t:
        if is_stored:
            shop.app.schedules.put("refresh", shop.charge.prepare(), when, catch_up="none")
        for _ in range(2):
            t.advance(period)
            assert t.drain() == 1


def test_a_test_that_chooses_its_time_skips_a_late_run() -> None:  # contract: X1 T6
    shop = Shop()
    shop.app.schedule("refresh", shop.charge.prepare(), "@hourly", catch_up="none")
    with TestApp(shop.app) as t:  # this leaves the application as it is
        t.drain()
    with TestApp(shop.app, now=datetime(2027, 3, 1, 12, 30, tzinfo=UTC)) as t:
        t.advance("1h")
        assert t.drain() == 0
        t.advance("30m")
        assert t.drain() == 1
