"""A refund doesn't overtake a charge that runs in another branch of the saga."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from support.live import hang_until_timeout
from support.shop import Shop, only_logic, open_shop
from support.stops import is_asked_to_stop
from support.waiting import wait_until_async, work_for

shop = pytest.fixture(open_shop)
pytestmark = only_logic


def run_saga(shop: Shop, body: Callable[[Context], Awaitable[None]], *, is_saga: bool = True) -> str:
    @shop.job()
    def refund() -> None:
        shop.note("refund")

    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        if is_saga:
            await ctx.aadd_compensation("refund", refund.prepare())
        await body(ctx)

    return shop.run(order.enqueue().id, 3)


def decline() -> None:
    raise Dead("out of stock")


@pytest.mark.parametrize("place", ["task", "block"])
@pytest.mark.parametrize("why", ["step", "branch", "cancel", "caught"])
def test_a_task_group_lets_the_charge_finish(shop: Shop, why: str, place: str) -> None:  # contract: U20
    async def charge(caller: Any) -> None:
        shop.note("begun")
        await wait_until_async(caller.cancelling)
        await work_for(0.01)
        shop.note("charged")

    async def pay(ctx: Context) -> None:
        await ctx.astep("charge", charge, asyncio.current_task())

    async def reserve(ctx: Context) -> None:
        await ctx.astep("check", list)
        await wait_until_async(lambda: shop.calls)
        if why == "branch":
            decline()
        if why == "cancel":
            await shop.t.app.jobs.acancel(ctx.id)
            await asyncio.to_thread(shop.t.advance, 1)
            await wait_until_async(lambda: is_asked_to_stop(ctx))
        await ctx.astep("reserve", decline)

    async def body(ctx: Context) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(reserve(ctx))
                await pay(ctx) if place == "block" else group.create_task(pay(ctx))
        except* StepFailed:
            if why != "caught":
                raise
        await ctx.astep("backorder", shop.note, "backorder")

    assert run_saga(shop, body) == {"cancel": "cancelled", "caught": "succeeded"}.get(why, "dead")
    # An error outside of a step interrupts the charge.
    assert shop.calls[1:] == {"branch": ["refund"], "caught": ["charged", "backorder"]}.get(why, ["charged", "refund"])


@pytest.mark.parametrize("how", ["group", "gather"])
def test_the_timeout_ends_a_step_that_outlives_a_failed_one(shop: Shop, how: str) -> None:  # contract: U6, U21
    async def charge() -> None:
        shop.note("begun")
        await wait_until_async(lambda: "declined" in shop.calls)
        await work_for(0.01)
        try:
            await hang_until_timeout()
        finally:
            shop.note("interrupted")

    async def reserve() -> None:
        await wait_until_async(lambda: shop.calls)
        shop.note("declined")
        decline()

    async def body(ctx: Context) -> None:
        steps = ctx.astep("charge", charge), ctx.astep("reserve", reserve)
        if how == "gather":
            await asyncio.gather(*steps)
        async with asyncio.TaskGroup() as group:
            for step in steps:
                group.create_task(step)

    shop.t.app.on("dead")(lambda _: shop.note("dead"))
    assert (run_saga(shop, body), shop.calls) == ("dead", ["begun", "declined", "interrupted", "dead"])


def test_the_handler_can_still_cancel_a_branch(shop: Shop) -> None:  # contract: U6
    async def quote() -> None:
        shop.note("begun")
        await asyncio.Event().wait()

    async def body(ctx: Context) -> None:
        await asyncio.gather(ctx.astep("earlier", decline), return_exceptions=True)
        task = asyncio.create_task(ctx.astep("quote", quote))
        await wait_until_async(lambda: shop.calls)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    assert (run_saga(shop, body), shop.calls) == ("succeeded", ["begun"])


@pytest.mark.parametrize("fallback", [None, "branch", "handler", "new task"])
@pytest.mark.parametrize("wraps", [False, True])
@pytest.mark.parametrize("is_saga", [False, True])
def test_a_siblings_step_is_no_fallback_so_a_replay_resumes(
    shop: Shop, fallback: str | None, wraps: bool, is_saga: bool
) -> None:  # contract: U5
    def charge() -> None:
        shop.fail("bug") if shop.broken else shop.note("charged")

    async def pay(ctx: Context) -> None:
        try:
            await ctx.astep("charge", charge)
        finally:
            await wait_until_async(lambda: "reserved" in shop.calls)  # such as closing a client
            if fallback == "branch":
                await ctx.astep("invoice", list)

    async def reserve(ctx: Context) -> None:
        await ctx.astep("check", list)
        await wait_until_async(lambda: shop.calls)
        await asyncio.create_task(ctx.astep("reserve", shop.note, "reserved"))

    async def body(ctx: Context) -> None:
        try:
            await asyncio.gather(pay(ctx), reserve(ctx))
        except StepFailed as error:
            if fallback in {"handler", "new task"}:
                step = ctx.astep("invoice", list)
                await (step if fallback == "handler" else asyncio.create_task(step))
            if wraps:
                raise RuntimeError from error
            raise

    shop.broken.add(0)
    assert run_saga(shop, body, is_saga=is_saga) == "dead"
    shop.broken.clear()
    [id] = shop.t.jobs.replay(state="dead").ids
    assert (shop.run(id), "charged" in shop.calls) == (("dead", False) if fallback else ("succeeded", True))
