"""A deploy renames or patches what a waiting job has used, and old workers may still get that job."""

# contract: U8, U12, U31, U32

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from rowlock import Context, Signal
from rowlock.errors import SignalTimeout
from support.resumed import assert_stops, assert_succeeds, finish
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_renamed_step_of_a_passed_agather_does_not_run_again(shop: Shop, is_nested: bool) -> None:
    code = SimpleNamespace(name="charge")

    @shop.job()
    async def order(ctx: Context) -> None:
        async def charge() -> None:
            await ctx.astep(code.name, shop.calls.append, "charge")

        await ctx.agather(ctx.agather(charge()) if is_nested else charge(), ctx.astep("reserve", list))
        await ctx.asleep("pack", 60)

    id = order.enqueue().id
    shop.run(id)
    code.name = "capture"
    assert_stops(shop, id, "'capture'", "patched")
    code.name = "charge"
    shop.t.jobs.replay(id)
    assert_succeeds(shop, id)
    assert shop.calls == ["charge"]


def patched_shipping(shop: Shop, code: SimpleNamespace, how: str) -> Any:
    """Return a job whose new code books the courier, and whose old code books the railway."""

    @shop.job(max_attempts=3)
    async def ship(ctx: Context) -> None:
        carrier = "courier" if code.is_new and await ctx.apatched("new carrier") else "rail"
        if how == "alone":
            await ctx.astep(carrier, shop.calls.append, carrier)
        else:
            gather = ctx.agather if how == "agather" else asyncio.gather
            await gather(ctx.astep("label", list), ctx.astep(carrier, shop.calls.append, carrier))
        await ctx.asleep("pack", 60)

    return ship


@pytest.mark.parametrize("how", ["agather", "gather", "alone"])
def test_an_old_worker_leaves_a_patched_job_to_a_new_one(shop: Shop, how: str) -> None:
    code = SimpleNamespace(is_new=True)
    id = patched_shipping(shop, code, how).enqueue().id
    shop.run(id)
    code.is_new = False
    assert shop.run(id) == "pending"
    assert "'new carrier'" in shop.t.jobs.get(id).error_summary
    code.is_new = True
    assert_succeeds(shop, id)
    assert shop.calls == ["courier"]


@only_logic
@pytest.mark.parametrize("how", ["agather", "alone"])
def test_a_patched_job_is_dead_once_old_workers_have_used_up_its_attempts(shop: Shop, how: str) -> None:
    code = SimpleNamespace(is_new=True)
    id = patched_shipping(shop, code, how).enqueue().id
    shop.run(id)
    code.is_new = False
    assert [shop.run(id) for _ in range(3)] == ["pending", "pending", "dead"]
    code.is_new = True
    shop.t.jobs.replay(id)
    assert_succeeds(shop, id)
    assert shop.calls == ["courier"]


def run_past_a_loop_and_a_patch(shop: Shop, code: SimpleNamespace) -> int:
    """Run a job to its last sleep, and return its id."""

    @shop.job(max_attempts=3)
    async def order(ctx: Context) -> None:
        for number, percent in enumerate(code.discounts):
            await ctx.astep(f"offer:{number}", str, percent)
        await ctx.asleep("decide", 60)
        carrier = "courier" if code.is_new and await ctx.apatched("new carrier") else "rail"
        await asyncio.gather(ctx.astep("label", list), ctx.astep(carrier, shop.calls.append, carrier))
        await ctx.asleep("pack", 60)

    id = order.enqueue().id
    shop.run(id, rounds=2)
    return id


@only_logic
def test_a_stop_before_a_later_patch_is_not_blamed_on_it(shop: Shop) -> None:
    code = SimpleNamespace(is_new=True, discounts=[10, 20])
    id = run_past_a_loop_and_a_patch(shop, code)
    code.discounts = [15, 25]
    assert shop.run(id) == "dead"
    assert "new carrier" not in shop.t.jobs.get(id).error_summary


@only_logic
def test_an_old_worker_leaves_a_job_whose_patch_has_changed_a_loop_to_a_new_one(shop: Shop) -> None:
    code = SimpleNamespace(is_new=True)

    @shop.job(max_attempts=3)
    def offers(ctx: Context) -> None:
        for number, percent in enumerate([15, 25] if code.is_new and ctx.patched("more") else [10, 20]):
            ctx.step(f"offer:{number}", str, percent)
        ctx.sleep("decide", 60)

    id = offers.enqueue().id
    shop.run(id)
    code.is_new = False
    assert shop.run(id) == "pending"
    code.is_new = True
    assert_succeeds(shop, id)


@only_logic
def test_an_old_worker_leaves_a_job_whose_patch_has_changed_an_enqueue_to_a_new_one(shop: Shop) -> None:
    code = SimpleNamespace(is_new=True)

    @shop.job(max_attempts=3)
    def order(ctx: Context) -> None:
        ctx.step("charge", list)
        shop.day.enqueue(2 if code.is_new and ctx.patched("later") else 1)
        ctx.sleep("pack", 60)

    id = order.enqueue().id
    shop.run(id)
    code.is_new = False
    assert shop.run(id) == "pending"
    assert shop.t.jobs.get(id).error_class == "rowlock.errors.MissingPatch"
    code.is_new = True
    assert_succeeds(shop, id)
    assert shop.calls == [2]


@pytest.mark.sql
def test_force_overrules_the_check_of_patches_only_after_a_stop_by_that_check(shop: Shop) -> None:
    code = SimpleNamespace(is_new=True, discounts=[10, 20])
    id = run_past_a_loop_and_a_patch(shop, code)
    code.discounts = [15, 25]
    assert_stops(shop, id, "'offer:0'")
    shop.t.jobs.replay(id, force=True)
    code.is_new = False
    assert_stops(shop, id, "'new carrier'", "--force")
    assert shop.calls == ["courier"]
    shop.t.jobs.replay(id, force=True)
    assert_succeeds(shop, id)
    assert shop.calls == ["courier", "rail"]


@only_logic
def test_an_old_worker_does_not_compensate_a_patched_saga(shop: Shop) -> None:
    code = SimpleNamespace(is_new=True)

    @shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", shop.day.prepare(1))
        carrier = "courier" if code.is_new and ctx.patched("new carrier") else "rail"
        ctx.step(carrier, shop.calls.append, carrier)
        ctx.sleep("pack", 60)

    id = order.enqueue().id
    shop.run(id)
    code.is_new = False
    assert (finish(shop, id), shop.calls) == ("dead", ["courier"])


@only_logic
@pytest.mark.parametrize("when", ["asleep", "before a retry"])
def test_a_deploy_can_remove_the_condition_of_a_patch(shop: Shop, when: str) -> None:
    code = SimpleNamespace(has_condition=True)
    failures = [ConnectionError()] if when == "before a retry" else []

    @shop.job()
    async def ship(ctx: Context) -> None:
        has_label_begun = asyncio.Event()
        is_booked = asyncio.Event()

        async def label() -> None:
            has_label_begun.set()
            if failures:
                await is_booked.wait()
                raise failures.pop()

        async def print_label() -> None:
            await ctx.astep("label", label)
            has_label_begun.set()

        async def book(carrier: str) -> None:
            if when == "before a retry":  # so the retry begins its new work before this branch is back at its step
                await has_label_begun.wait()
            await ctx.astep(carrier, shop.calls.append, carrier)
            is_booked.set()

        carrier = "courier" if not code.has_condition or await ctx.apatched("new carrier") else "rail"
        await ctx.agather(print_label(), book(carrier))
        await ctx.asleep("pack", 60)

    id = ship.enqueue().id
    shop.run(id)
    code.has_condition = False
    assert_succeeds(shop, id)
    assert shop.calls == ["courier"]


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_renamed_signal_loses_no_answer(shop: Shop, is_answered: bool) -> None:
    approval = Signal[None]("approval")
    code = SimpleNamespace(signal=approval)

    @shop.job()
    def expense(ctx: Context) -> None:
        try:
            ctx.wait_signal("answer", code.signal, timeout=60)
            ctx.step("pay", shop.calls.append, "paid")
        except SignalTimeout:
            ctx.step("refuse", shop.calls.append, "refused")

    id = expense.enqueue().id
    shop.run(id)
    code.signal = Signal[None]("expense approval")
    if is_answered:
        expense.signal(approval, None, id=id)
        assert_stops(shop, id, "'answer'", "'approval'")
        code.signal = approval
        shop.t.jobs.replay(id)
    assert_succeeds(shop, id)
    assert shop.calls == ["paid" if is_answered else "refused"]
