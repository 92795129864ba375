"""A wake-up repeats an enqueue outside of the steps, so a warning reports it (U27)."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

from rowlock import Context, Signal
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)
approval = Signal[None]("approval")


@pytest.fixture
def payout(shop: Shop) -> Any:
    @shop.job()
    def payout(order: int = 7) -> None:
        shop.note("payout")

    return payout


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if "outside of a step" in each.getMessage()]


@only_logic
@pytest.mark.parametrize("how", ["plain", "with a key", "debounced", "many", "batch", "empty batch", "in finally"])
def test_an_enqueue_before_a_wait_is_reported_once(
    shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, how: str
) -> None:  # contract: U27
    options = {"with a key": {"key": "7"}, "debounced": {"key": "7", "debounce": "1s"}}.get(how, {})

    @shop.job()
    def sale(ctx: Context) -> None:
        if "batch" in how:
            with shop.t.app.batch(then=payout) as batch:
                if how == "batch":
                    payout.using(batch=batch).enqueue()
        elif how == "many":
            payout.enqueue_many([7])
        elif how != "in finally":
            payout.using(**options).enqueue()
        try:
            ctx.sleep("delivery", "1m")
            ctx.sleep("review", "1m")
        finally:
            if how == "in finally":
                payout.enqueue()

    sale.enqueue()
    assert shop.run(sale.enqueue().id, 3) == "succeeded"
    [warning] = warnings(caplog)
    assert "'sale' enqueued 'payout'" in warning
    assert "ctx.transaction(" in warning
    with pytest.warns(RuntimeWarning, match="'sale' enqueued 'payout'"):
        shop.t.check_failures()


@pytest.mark.parametrize("how", ["directly", "in a task", "on a thread"])
def test_each_async_job_is_reported(shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, how: str) -> None:
    # contract: U27
    async def sale(ctx: Context) -> None:
        await ctx.astep("charge", list)
        enqueue = asyncio.to_thread(payout.enqueue) if how == "on a thread" else payout.aenqueue()
        await (asyncio.create_task(enqueue) if how == "in a task" else enqueue)
        await (ctx.achild("day", shop.day.prepare(1)) if ctx.job == "a" else ctx.await_signal("w", approval, timeout=9))

    for name in "ab":
        shop.job(name=name)(sale).enqueue()
    shop.t.drain()
    assert ["ctx.atransaction(" in each and "async def" in each for each in warnings(caplog)] == [True, True]
    with pytest.warns(RuntimeWarning) as emitted:
        shop.t.check_failures()
    assert [str(each.message) for each in emitted] == warnings(caplog)


@only_logic
@pytest.mark.parametrize("is_live", [False, True])
def test_the_kits_warning_breaks_no_handler(shop: Shop, payout: Any, is_live: bool) -> None:  # contract: U27, X1
    @shop.job()
    def sale(ctx: Context) -> None:
        payout.enqueue()
        ctx.sleep("delivery", "1d")

    with shop.t.worker() if is_live else nullcontext():
        sale.enqueue()
    shop.t.drain()
    assert (shop.calls, shop.t.failures) == (["payout"], [])
    with pytest.raises(RuntimeWarning, match="outside of a step"):  # warnings are errors here
        shop.t.check_failures()


@pytest.mark.parametrize("is_async", [False, True])
def test_an_enqueue_that_no_wait_repeats_is_not_reported(
    shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:  # contract: U27
    def sale(ctx: Context) -> None:
        ctx.add_compensation("undo", payout.prepare())
        ctx.step("in a step", payout.enqueue)
        ctx.transaction("in a transaction", payout.enqueue, 7)
        ctx.child("child", payout.prepare())
        ctx.sleep("delivery", "1m")
        payout.enqueue()
        ctx.sleep("no wait", 0)

    async def asale(ctx: Context) -> None:
        on_thread = ctx.astep("b", asyncio.to_thread, lambda: payout.enqueue().id)
        await asyncio.gather(ctx.astep("a", payout.aenqueue), on_thread)
        await ctx.achildren("children", [payout.prepare()])
        await ctx.atransaction("in a transaction", payout.aenqueue, 7)
        await ctx.asleep("delivery", "1m")

    id = shop.job()(asale if is_async else sale).enqueue().id
    assert (shop.run(id, 2), shop.calls, warnings(caplog)) == ("succeeded", ["payout"] * 4, [])
