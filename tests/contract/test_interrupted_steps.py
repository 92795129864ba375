"""No compensation overtakes a call that outlives its interrupted step, and no replay ships what a step has refunded."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from rowlock.model.stop import StopReason
from rowlock.worker.attempts.stray_tasks import current
from support.live import time_out
from support.shop import Shop, only_logic, open_shop
from support.waiting import wait_until, wait_until_async, work_for

shop = pytest.fixture(open_shop)


class Bank:
    """A provider whose first charge lands only when the test says so."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.begun, self.lands = shop, threading.Event(), threading.Event()

        @shop.job()
        def refund() -> None:
            shop.note("refund")

        self.refund = refund

    def _call(self) -> None:
        self.begun.set()
        self.lands.wait(60)
        self.shop.note("charged")

    async def charge(self, then: Any = list) -> None:
        if not self.begun.is_set():
            call = asyncio.get_running_loop().run_in_executor(None, self._call)
            await wait_until_async(self.begun.is_set)
            then()
            await call

    def enqueue(self, body: Any, *, as_child: bool = False) -> int:
        child = self.shop.job(name="child")(body)

        @self.shop.job()
        async def order(ctx: Context) -> None:
            await ctx.aadd_compensation("refund", self.refund.prepare())
            await (ctx.achild("pay", child.prepare()) if as_child else body(ctx))
            await ctx.asleep("pack", "1d")

        return order.enqueue().id

    def check_that_a_person_decides(self, id: int) -> None:
        shop = self.shop
        assert (shop.run(id), shop.calls) == ("dead", [])
        assert ("outstanding_compensation", id) in {(each.kind, each.job_id) for each in shop.t.app.status().problems}
        assert len(shop.t.jobs.explain(id).facts["interrupted"]) == 1
        self.lands.set()
        wait_until(lambda: shop.calls)
        shop.t.jobs.replay(id)
        shop.run(id)
        assert (shop.t.jobs.get(id).compensation, shop.calls) == ("done", ["charged", "refund"])


@pytest.fixture
def bank(shop: Shop) -> Iterator[Bank]:
    yield (bank := Bank(shop))
    bank.lands.set()


@pytest.mark.parametrize("where", ["saga", "child", "child without steps"])
@pytest.mark.parametrize("why", ["timeout", "shutdown", "timeout before the cancel"])
def test_the_worker_interrupts_a_charge(shop: Shop, bank: Bank, why: str, where: str) -> None:  # contract: U26
    def interrupt() -> None:
        if why != "timeout before the cancel":
            shop.t.jobs.cancel(current.get().id)
        current.get().interrupt(StopReason.SHUTDOWN) if why == "shutdown" else time_out()

    async def pay(ctx: Context) -> None:
        await (bank.charge(interrupt) if "without" in where else ctx.astep("charge", bank.charge, interrupt))

    id = bank.enqueue(pay, as_child=where != "saga")
    shop.t.drain()
    if why == "timeout before the cancel":
        shop.t.jobs.cancel(id)
        shop.t.drain()
    bank.check_that_a_person_decides(id)


@only_logic
@pytest.mark.parametrize("as_child", [False, True])
@pytest.mark.parametrize("why", ["block", "task", "timeout"])
def test_the_handler_interrupts_a_charge(bank: Bank, why: str, as_child: bool) -> None:  # contract: U26
    async def decline() -> None:
        await wait_until_async(bank.begun.is_set)
        raise Dead("out of stock")

    async def pay(ctx: Context) -> None:
        if why == "timeout":
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    await ctx.astep("charge", bank.charge, lambda: timeout.reschedule(0))
            await decline()
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.astep("charge", bank.charge))
            await decline() if why == "block" else group.create_task(decline())

    bank.check_that_a_person_decides(bank.enqueue(pay, as_child=as_child))


@pytest.mark.parametrize("why", ["step was retried", "child was retried", "long ago"])
def test_only_an_old_interruption_needs_no_person(shop: Shop, bank: Bank, why: str) -> None:  # contract: U26
    async def pay(ctx: Context) -> None:
        await (bank.charge(time_out) if "child" in why else ctx.astep("charge", bank.charge, time_out))

    id = bank.enqueue(pay, as_child="child" in why)
    shop.t.drain()
    shop.t.advance(minutes=61) if why == "long ago" else shop.run(id)
    shop.t.jobs.cancel(id)
    if why == "long ago":
        assert (shop.run(id), shop.calls) == ("cancelled", ["refund"])
    else:
        bank.check_that_a_person_decides(id)


@only_logic
def test_a_cancel_reaches_the_compensation_after_the_first_step(shop: Shop, bank: Bank) -> None:  # contract: U6, U20
    async def charge(id: int) -> None:
        shop.t.jobs.cancel(id)
        for _ in range(2):
            shop.t.advance(1)
            await work_for(0.01)
        shop.note("charged")

    @shop.job()
    async def order(ctx: Context) -> None:
        await ctx.astep("charge", charge, ctx.id)
        await ctx.aadd_compensation("refund", bank.refund.prepare())
        await ctx.astep("ship", shop.note, "ship")

    assert (shop.run(order.enqueue().id), shop.calls) == ("cancelled", ["charged", "refund"])


@pytest.mark.parametrize("cancels", [[True], [False, True], [True, False], [False]])
def test_only_force_interrupts_the_step_of_a_plain_workflow(shop: Shop, cancels: list[bool]) -> None:  # contract: U6
    async def render(id: int) -> None:
        while cancels_left:
            shop.t.jobs.cancel(id, force=cancels_left.pop(0))
        shop.t.advance(1)
        await work_for(0.01)
        shop.note("rendered")

    @shop.job()
    async def report(ctx: Context) -> None:
        await ctx.astep("render", render, ctx.id)
        await ctx.astep("send", shop.note, "sent")

    cancels_left, id = list(cancels), report.enqueue().id
    assert (shop.run(id), shop.calls) == ("cancelled", [] if any(cancels) else ["rendered"])
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("succeeded", ["rendered", "sent"])


@pytest.mark.parametrize("is_retried", [False, True])
def test_an_interruption_outlasts_continue_as_new(shop: Shop, bank: Bank, is_retried: bool) -> None:  # contract: U26
    async def pay(ctx: Context) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await ctx.astep("charge", bank.charge, time_out if is_retried else lambda: timeout.reschedule(0))
        if ctx.run_number < 3:
            ctx.continue_as_new()

    shop.run(id := bank.enqueue(pay), 2)
    shop.t.jobs.cancel(id)
    bank.check_that_a_person_decides(id)


# --- steps beside an error ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_saga", [True, False])
@pytest.mark.parametrize("cleanup", ["step", "flaky step", "child"])
@pytest.mark.parametrize("failing", ["step", "child"])
def test_only_a_restart_retries_a_failure_that_has_led_to_a_step(
    shop: Shop, bank: Bank, failing: str, cleanup: str, is_saga: bool
) -> None:  # contract: U5
    def charge() -> None:
        if shop.broken:
            raise NameError
        shop.note("charged")

    def close(ctx: Context) -> None:
        if cleanup == "flaky step" and not tries:
            tries.append(ctx.attempt)
            raise OSError
        shop.note("closed")

    tries, charging, closing = list[int](), shop.job(max_attempts=1)(charge), shop.job()(close)

    @shop.job(retry_on=(OSError,))
    def order(ctx: Context) -> None:
        if is_saga:
            ctx.add_compensation("refund", bank.refund.prepare())
        try:
            ctx.step("charge", charge) if failing == "step" else ctx.child("charge", charging.prepare())
            ctx.step("ship", shop.note, "ship")
        finally:
            ctx.child("close", closing.prepare()) if cleanup == "child" else ctx.step("close", close, ctx)

    shop.broken.add(0)
    id = order.enqueue().id
    assert (shop.run(id, 2), shop.calls) == ("dead", ["closed"])
    shop.broken.clear()
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("dead", ["closed"])
    assert shop.t.jobs.explain(id).facts["failed_step"] == "charge"
    shop.t.jobs.replay(id, restart=True, force=is_saga)
    assert (shop.run(id), shop.calls[1:]) == ("succeeded", ["charged", "ship", "closed"])


@only_logic
@pytest.mark.parametrize("is_saga", [True, False])
@pytest.mark.parametrize("in_branch", [True, False])
@pytest.mark.parametrize("how", ["directly", "in a new task", "after the block"])
def test_a_replay_ships_no_refunded_order(shop: Shop, how: str, in_branch: bool, is_saga: bool) -> None:  # contract: U5
    async def refund(ctx: Context) -> None:
        await ctx.astep("refund", shop.note, "refund")

    async def ship(ctx: Context) -> None:
        try:
            await asyncio.gather(ctx.astep("ship", shop.fail, "ship"))
        except StepFailed as error:
            if how != "after the block":
                await (refund(ctx) if how == "directly" else asyncio.gather(refund(ctx)))
                raise
            failure = error
        else:
            return
        await asyncio.gather(ctx.astep("refund", shop.note, "refund"))
        raise failure

    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        if is_saga:
            await ctx.apoint_of_no_return()
        await (asyncio.gather(ship(ctx)) if in_branch else ship(ctx))

    id = order.enqueue().id
    for _ in range(3):
        assert (shop.run(id), shop.calls) == ("dead", ["ship", "refund"])
        shop.t.jobs.replay(id)


@only_logic
def test_a_replay_runs_the_step_that_a_failed_one_has_cancelled(shop: Shop, bank: Bank) -> None:  # contract: U5
    async def pay(ctx: Context) -> None:
        async def close() -> None:
            await ended.wait()
            await ctx.astep("close", list)

        ended, sibling = asyncio.Event(), asyncio.create_task(close())
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.astep("charge", shop.fail if shop.broken else shop.note, "charge"))
                group.create_task(ctx.atransaction("book", shop.note, "book"))
        finally:
            ended.set()
            await sibling

    shop.broken.add(0)
    id = bank.enqueue(pay)
    assert shop.run(id, 2) == "dead"
    shop.broken.clear()
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls[2:]) == ("pending", ["charge", "book"])


@only_logic
def test_a_bug_after_a_fallback_gives_no_second_try(shop: Shop, bank: Bank) -> None:  # contract: U5
    async def pay(ctx: Context) -> None:
        try:
            await ctx.astep("charge", shop.fail, "charge")
        except StepFailed:
            await ctx.astep("invoice", shop.note, "invoice")
            assert not shop.broken

    shop.broken.add(0)
    id = bank.enqueue(pay)
    assert shop.run(id, 4) == "dead"
    shop.broken.clear()
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("pending", ["charge", "charge", "invoice"])


@only_logic
@pytest.mark.parametrize(("in_step", "advice"), [(True, "catch StepFailed"), (False, "after the `except` block")])
def test_an_error_says_why_its_except_block_took_no_step(
    shop: Shop, caplog: pytest.LogCaptureFixture, in_step: bool, advice: str
) -> None:  # contract: U5, U12
    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.step("charge", shop.fail, "charge") if in_step else shop.fail("charge")
        except OSError:
            ctx.step("invoice", shop.note, "invoice")

    assert (shop.run(order.enqueue().id), shop.calls) == ("dead", ["charge"])
    assert advice in caplog.text


@only_logic
def test_a_step_in_finally_hides_no_error_that_has_cancelled_a_step(shop: Shop, bank: Bank) -> None:  # contract: U12
    async def bug() -> None:
        shop.note("bug")
        raise NameError

    @shop.job(retry_on=(OSError,))
    async def order(ctx: Context) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(bug())
                await ctx.aadd_compensation("refund", bank.refund.prepare())
        finally:
            await ctx.astep("close", list)

    id = order.enqueue().id
    assert (shop.run(id, 2), shop.calls, shop.t.jobs.get(id).error_class) == ("dead", ["bug"], "ExceptionGroup")


@pytest.mark.parametrize(
    ("then", "state", "calls"),
    [
        ("mended", "succeeded", ["charge"]),
        ("still broken", "dead", ["charge"]),
        ("caught", "succeeded", []),
        ("given up", "dead", ["refund"]),
    ],
)
def test_a_replay_retries_an_uncaught_failure_that_a_timeout_has_hidden(
    shop: Shop, bank: Bank, then: str, state: str, calls: list[str]
) -> None:  # contract: U5
    async def charge(ctx: Context, failed: asyncio.Event) -> None:
        try:
            await ctx.astep("charge", shop.fail if shop.broken else shop.note, "charge")
        finally:
            failed.set()

    async def reserve(ctx: Context, failed: asyncio.Event) -> None:
        await failed.wait()
        await ctx.astep("reserve", shop.note, "reserve")
        if not replays:
            time_out()
            await asyncio.Event().wait()

    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        await ctx.aadd_compensation("refund", bank.refund.prepare())
        failed = asyncio.Event()
        error, _ = await asyncio.gather(charge(ctx, failed), reserve(ctx, failed), return_exceptions=True)
        if error and then == "given up":
            raise Dead("declined") from error
        if error and then != "caught":
            raise error

    shop.broken.add(0)
    id, replays = order.enqueue().id, list[object]()
    assert (shop.run(id), shop.calls) == ("dead", ["charge", "reserve"])
    assert "failed_step" not in shop.t.jobs.explain(id).facts
    if then != "still broken":
        shop.broken.clear()
    replays.append(shop.t.jobs.replay(id))
    assert (shop.run(id), shop.calls[2:]) == (state, calls)
