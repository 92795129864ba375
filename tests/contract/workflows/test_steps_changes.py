"""Changed code and a forgotten `await` stop a job before they can repeat or skip work (U12, U23, U24)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from rowlock import Ack, App, Context, Dead, Drop, JobGroup, Retry, Signal
from rowlock.errors import StepFailed
from support.shop import Shop, only_logic, open_shop
from support.waiting import wait_until_async

approval = Signal[bool]("approval")
shop = pytest.fixture(open_shop)
pytestmark = only_logic
STEP_ERROR = ("dead", "rowlock.errors.StepError")


def end(shop: Shop, id: int, rounds: int = 1) -> tuple[str, str | None]:
    return shop.run(id, rounds), shop.t.jobs.get(id).error_class


def declare(shop: Shop, code: list[str], *, is_async: bool = False) -> Any:
    """Declare a job that takes the steps in `code`. Those whose name begins with "wait" sleep for an hour."""

    def order(ctx: Context) -> None:
        for name in code:
            ctx.sleep(name, "1h") if name.startswith("wait") else ctx.step(name, shop.note, name)

    async def aorder(ctx: Context) -> None:
        for name in code:
            await (ctx.asleep(name, "1h") if name.startswith("wait") else ctx.astep(name, shop.note, name))

    return shop.job()(aorder if is_async else order)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("changed", "new"),
    [(["pay", "wait", "ship"], "pay"), (["charge", "wait more", "ship"], "wait more"), (["charge", "ship"], "ship")],
)
def test_a_new_step_before_the_last_wait_stops_the_job(
    shop: Shop, changed: list[str], new: str, is_async: bool
) -> None:
    # contract: U12
    code = ["charge", "wait", "ship"]
    shop.run(id := declare(shop, code, is_async=is_async).enqueue().id)
    old, code[:] = list(code), changed
    assert (end(shop, id, 7), shop.calls) == (STEP_ERROR, ["charge"])
    assert all(repr(name) in shop.t.jobs.get(id).error_summary for name in (new, "wait"))
    code[:] = old
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("succeeded", ["charge", "ship"])


def test_saved_steps_can_move_or_go_and_new_ones_can_follow_the_wait(shop: Shop) -> None:  # contract: U12
    code = ["a", "b", "c", "wait"]
    shop.run(id := declare(shop, code).enqueue().id)
    code[:] = ["b", "a", "wait", "d"]
    assert (shop.run(id, 7), shop.calls) == ("succeeded", ["a", "b", "c", "d"])


@pytest.mark.parametrize("new", ["step", "compensation", "continuation"])
def test_a_cancel_after_a_deploy_still_compensates(shop: Shop, new: str) -> None:  # contract: U12, U21
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", shop.day.prepare(1))
        if shop.calls and new == "step":
            ctx.step("new", shop.note, "new")
        elif shop.calls and new == "compensation":
            ctx.add_compensation("new", shop.day.prepare(2))
        elif shop.calls:
            ctx.continue_as_new()
        ctx.step("charge", shop.note, "charge")
        ctx.sleep("wait", 1)

    id = order.enqueue().id
    assert end(shop, id, 2) == STEP_ERROR
    shop.t.jobs.cancel(id)
    assert (shop.run(id), shop.calls) == ("cancelled", ["charge", 1])


@pytest.mark.parametrize("is_async", [False, True])
def test_a_rename_is_caught_without_a_wait(shop: Shop, is_async: bool) -> None:  # contract: U12
    code = ["charge", "charge"]
    shop.run(id := declare(shop, code, is_async=is_async).enqueue().id)
    code[:] = ["pay"]
    shop.t.jobs.replay(id)
    assert (end(shop, id), shop.calls) == (STEP_ERROR, ["charge"])


@pytest.mark.parametrize("task", ["own", "other"])
@pytest.mark.parametrize("how", ["return", "result", "Drop", "Ack", "continue"])
def test_a_handler_cannot_end_before_its_compensation(shop: Shop, how: str, task: str) -> None:  # contract: U12
    @shop.job(keep_result="1h")
    async def order(ctx: Context) -> Any:
        if not shop.calls:
            adding = ctx.aadd_compensation("refund", shop.day.prepare(1))
            await (adding if task == "own" else asyncio.gather(adding))
            await ctx.astep("charge", shop.fail, "charge")
        if how == "Ack":
            raise Ack
        if how == "continue" and ctx.run_number == 1:
            ctx.continue_as_new()
        return {"result": 7, "Drop": Drop()}.get(how)

    assert end(shop, order.enqueue().id, 2) == STEP_ERROR


def test_a_patch_can_go_although_it_is_the_newest_step(shop: Shop) -> None:  # contract: U12
    @shop.job()
    def order(ctx: Context) -> None:
        if not shop.calls and ctx.patched("change"):
            shop.fail("once")

    assert shop.run(order.enqueue().id, 2) == "succeeded"


@pytest.mark.parametrize("error", [ConnectionError, TimeoutError, Retry])
@pytest.mark.parametrize("failing", [0, 1], ids=["before the wait", "on the way back"])
def test_an_error_that_leads_to_a_step_counts(shop: Shop, failing: int, error: type[Exception]) -> None:
    # contract: U12
    attempts = iter(range(9))

    @shop.job()
    def order(ctx: Context) -> None:
        try:
            ctx.step("reserve", shop.note, "reserve")
            if next(attempts) == failing:
                raise error
            ctx.sleep("wait", 1)
            ctx.step("use", shop.note, "use")
        finally:
            ctx.step("release", shop.note, "release")

    assert (shop.run(order.enqueue().id, 3), shop.calls) == ("succeeded", ["reserve", "use", "release"])


def test_an_error_counts_even_if_its_step_is_in_another_task(shop: Shop) -> None:  # contract: U12
    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        try:
            raise ConnectionError
        finally:
            await asyncio.shield(ctx.astep("release", shop.note, "release"))

    assert (end(shop, order.enqueue().id), shop.calls) == (("dead", "ConnectionError"), [])


def test_a_worker_can_run_in_an_except_block(shop: Shop, app_factory: Callable[..., App]) -> None:  # contract: U12
    jobs = JobGroup()

    @jobs.job(name="order", max_attempts=1, timeout=60)
    async def order(ctx: Context) -> None:
        await ctx.astep("charge", shop.note, "charge")

    async def work() -> None:
        async with app.worker():
            await wait_until_async(lambda: app.jobs.get(id).finished_at)

    app, id = app_factory(jobs), order.enqueue().id
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        asyncio.run(work())
    assert shop.calls == ["charge"]


def test_other_tasks_are_not_checked(shop: Shop) -> None:  # contract: U12
    @shop.job()
    async def order(ctx: Context) -> None:
        await asyncio.gather(*(ctx.astep(name, shop.note, name) for name in names))
        await ctx.asleep("wait", 1)

    names = ["a"]
    shop.run(id := order.enqueue().id)
    names.append("b")
    assert (shop.run(id), shop.calls) == ("succeeded", ["a", "b"])


def test_patched_keeps_old_jobs_on_the_old_branch_until_their_run_ends(shop: Shop) -> None:  # contract: U23
    @shop.job()
    def order(ctx: Context, name: str) -> None:
        charge = "pay" if is_deployed and ctx.patched("rename") else "charge"
        ctx.step(charge, shop.note, f"{name} {charge} {ctx.run_number}")
        ctx.sleep("wait", "15m")
        ctx.sleep("more", 1)
        ctx.step("asks again", lambda: None) if ctx.patched("rename") == (charge == "pay") else ctx.step("", int)
        if ctx.patched("late") and ctx.run_number == 1:
            ctx.continue_as_new(name)

    is_deployed = False
    shop.run(old := order.enqueue("old").id)
    is_deployed = True
    new = order.enqueue("new").id
    assert [shop.run(old, 8), shop.run(new)] == ["succeeded"] * 2
    assert sorted(shop.calls) == ["new pay 1", "new pay 2", "old charge 1", "old pay 2"]


def test_patched_is_false_for_a_job_that_has_saved_a_later_step_without_a_wait(shop: Shop) -> None:  # contract: U23
    @shop.job(max_attempts=5)
    async def order(ctx: Context) -> None:
        charge = "pay" if is_deployed and await ctx.apatched("rename") else "charge"
        await ctx.astep(charge, shop.note, charge)
        await ctx.astep("ship", shop.note if is_deployed else shop.fail, "ship")

    is_deployed = False
    shop.run(id := order.enqueue().id)
    is_deployed = True
    assert (shop.run(id), shop.calls) == ("succeeded", ["charge", "ship", "ship"])


# --- a forgotten await ----------------------------------------------------------------------------------------------


async def _gate(ctx: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    with suppress(Exception):
        if ctx.await_signal("approval", approval, timeout="3d"):
            await pay()


async def _tested_step(ctx: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    if ctx.astep("is allowed", bool):
        await pay()


async def _compared_step(ctx: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    if ctx.astep("verdict", str) != "fraud":
        await pay()


async def _dead(ctx: Context, _: object) -> None:
    ctx.adrop_compensation("refund")
    raise Dead("no")


async def _sleep(ctx: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    paying = pay()
    ctx.asleep("cool off", "14d")
    await paying


async def _child(ctx: Context, _: object) -> None:
    ctx.await_signal("approval", approval, timeout="3d")
    await ctx.achildren("pay", [])


async def _compensation(ctx: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    ctx.adrop_compensation("refund")
    await pay()


async def _return(ctx: Context, _: object) -> None:
    ctx.await_signal("approval", approval, timeout="3d")


async def _call(_: Context, pay: Callable[[], Awaitable[Any]]) -> None:
    pay()


async def _continuation(ctx: Context, _: object) -> None:
    ctx.asleep("month", "30d")
    ctx.continue_as_new()


@pytest.mark.parametrize(
    "code", [_gate, _tested_step, _compared_step, _dead, _sleep, _child, _compensation, _return, _call, _continuation]
)
def test_a_forgotten_await_is_a_step_error(shop: Shop, code: Any) -> None:  # contract: U24
    @shop.job()
    async def order(ctx: Context) -> None:
        await code(ctx, lambda: ctx.astep("pay", shop.note, "pay"))

    assert (end(shop, order.enqueue().id), shop.calls) == (STEP_ERROR, [])


@pytest.mark.parametrize("how", ["return", "continue", "test", "next step", "task", "no branch"])
def test_a_forgotten_await_of_agather_is_a_step_error(shop: Shop, how: str) -> None:  # contract: U24
    @shop.job()
    async def order(ctx: Context) -> None:
        async def pay() -> None:
            await ctx.astep("pay", shop.note, "pay")

        if how != "no branch":
            branches.append(ctx.aadd_compensation("refund", shop.day.prepare(1)) if how == "next step" else pay())
        gathering = ctx.agather(*branches)
        if how == "task":
            tasks.append(asyncio.create_task(gathering))
        elif how == "continue":
            ctx.continue_as_new()
        elif how == "next step" or (how == "test" and gathering):
            await pay()

    branches, tasks = list[Any](), list[Any]()
    assert (end(shop, id := order.enqueue().id), shop.calls) == (STEP_ERROR, [])
    assert "ctx.agather" in shop.t.jobs.get(id).error_summary
    for branch in branches:
        branch.close()


def test_a_sync_handler_cannot_go_past_an_async_wait(shop: Shop) -> None:  # contract: U24
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.await_signal("approval", approval, timeout="3d")
        ctx.step("pay", shop.note, "pay")

    assert (end(shop, order.enqueue().id), shop.calls) == (STEP_ERROR, [])


def test_steps_and_waits_can_be_created_long_before_they_are_awaited(shop: Shop) -> None:  # contract: U24
    @shop.job()
    async def order(ctx: Context) -> None:
        late = ctx.astep("late", shop.note, "late")
        try:
            await ctx.astep("early", shop.note, "early")
            for wait in [ctx.achildren("none", []), ctx.asleep("wait", 1)]:
                await wait
            await late
        finally:
            late.close()

    assert (shop.run(order.enqueue().id, 2), shop.calls) == ("succeeded", ["early", "late"])


def test_a_new_run_gets_the_declared_attempts_and_timeout(shop: Shop) -> None:  # contract: U16
    @shop.job(max_attempts=7, timeout=50)
    def endless(ctx: Context) -> None:
        ctx.sleep("wait", 1)
        ctx.continue_as_new()

    id = endless.enqueue().id
    shop.execute("UPDATE rowlock_job SET max_attempts = 1, timeout_ms = 40000")
    shop.run(id, 2)
    assert (shop.t.jobs.get(id).max_attempts, shop.t.jobs.get(id).timeout.total_seconds()) == (7, 50)


def test_a_parallel_step_that_is_renamed_runs_again_unless_it_is_patched(shop: Shop) -> None:  # contract: U12, U23
    is_deployed = False

    @shop.job()
    async def order(ctx: Context, is_patched: bool) -> None:
        is_new = is_deployed and (not is_patched or await ctx.apatched("capture"))
        charge = ctx.astep("capture" if is_new else "charge", shop.note, f"charge {is_patched}")
        await asyncio.gather(ctx.astep("reserve", list), charge)
        await ctx.asleep("pack", "1m")

    ids = [order.enqueue(is_patched).id for is_patched in (False, True)]
    shop.t.drain()
    is_deployed = True
    assert [shop.run(id) for id in ids] == ["succeeded"] * 2
    assert sorted(shop.calls) == ["charge False", "charge False", "charge True"]


@pytest.mark.parametrize("place", ["branch", "handler", "thread"])
def test_patched_is_false_although_a_sibling_is_back_at_the_newest_step(shop: Shop, place: str) -> None:
    # contract: U23
    @shop.job()
    async def order(ctx: Context) -> None:
        is_deployed = "outage" in shop.calls
        is_back, is_charged = asyncio.Event(), asyncio.Event()

        def pay_on_a_thread() -> None:
            name = "capture" if is_deployed and ctx.patched("rename") else "charge"
            ctx.step(name, shop.note, name)

        async def pay(name: str) -> None:
            if place == "thread":
                await asyncio.to_thread(pay_on_a_thread)
            else:
                await ctx.astep(name, shop.note, name)
            is_charged.set()

        async def choose_and_pay() -> None:
            if is_deployed:
                await is_back.wait()
            is_new = is_deployed and place != "thread" and await ctx.apatched("rename")
            await asyncio.create_task(pay("capture" if is_new else "charge"))

        async def book() -> None:
            if not is_deployed:
                await is_charged.wait()
            await ctx.astep("reserve", list)
            is_back.set()
            await ctx.astep("confirm", list if is_deployed else partial(shop.fail, "outage"))

        booking = asyncio.create_task(book())
        await (choose_and_pay() if place == "handler" else asyncio.create_task(choose_and_pay()))
        await booking

    assert (shop.run(order.enqueue().id, 2), shop.calls) == ("succeeded", ["charge", "outage"])
    assert (shop.run(order.enqueue().id), shop.calls[2:]) == ("succeeded", ["capture"])


def test_a_removed_parallel_step_does_not_make_a_later_patch_false(shop: Shop) -> None:  # contract: U23
    @shop.job()
    async def order(ctx: Context) -> None:
        async def pay() -> None:
            if await ctx.apatched("fraud check"):
                await ctx.astep("check", shop.note, "check")

        await asyncio.gather(*(ctx.astep(name, list) for name in names))
        await ctx.asleep("trial", 1)
        await asyncio.gather(pay(), ctx.astep("book", list))

    names = ["mail", "fax"]
    shop.run(id := order.enqueue().id)
    names.remove("fax")
    assert (shop.run(id), shop.calls) == ("succeeded", ["check"])


def test_a_branch_that_outlives_a_failed_gather_and_a_wait_is_no_changed_code(shop: Shop) -> None:  # contract: U12
    @shop.job(max_attempts=1)
    async def trip(ctx: Context) -> None:
        waits, has_waited = asyncio.Event(), asyncio.Event()

        async def reserve() -> None:
            await waits.wait()

        async def hotel() -> None:
            await ctx.astep("reserve", reserve)
            await (waits if was_signalled else has_waited).wait()
            await ctx.astep("confirm", shop.note, "confirm")

        branch = asyncio.create_task(hotel())
        with suppress(StepFailed):
            await asyncio.gather(branch, ctx.astep("flight", shop.fail, "flight"))
        waits.set()
        try:
            if was_signalled:  # this time, the branch comes to its new step before the handler is back at its wait
                await branch
            await ctx.await_signal("agent", approval, timeout="3d")
        finally:
            has_waited.set()

    was_signalled, id = False, trip.enqueue().id
    assert (shop.run(id), shop.calls) == ("pending", ["flight"])
    was_signalled = True
    trip.signal(approval, True, id=id)
    assert (shop.run(id), shop.calls) == ("succeeded", ["flight", "confirm"])
