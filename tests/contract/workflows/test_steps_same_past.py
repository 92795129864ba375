"""Every attempt sees the same past, and a final failure can always be compensated (U3, U5, U6)."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from rowlock import Context, Dead, Retry
from rowlock.errors import StepFailed
from rowlock.features.steps import sql
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)


class CardDeclined(Exception):
    pass


def raise_(error: BaseException) -> None:
    raise error


def same[T](value: T) -> T:
    return value


class Work:
    """An async function that notes its calls. The first call for a name that begins with "slow" never ends."""

    def __init__(self, shop: Shop) -> None:
        self.calls, self.begun = shop.calls, asyncio.Event()

    async def __call__(self, name: str) -> str:
        self.calls.append(name)
        if name.startswith("slow") and self.calls.count(name) == 1:
            self.begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                for _ in range(20):  # as closing a connection does
                    await asyncio.sleep(0)
        return name


async def time_out(ctx: Context, name: str, work: Work) -> None:
    """Take a step that exceeds a timeout. The first time, the timeout waits for the function to begin."""
    is_first = name not in work.calls
    async with asyncio.timeout(None if is_first else 0.01) as timeout:

        async def run() -> str:
            timeout.reschedule(0)
            return await work(name)

        await ctx.astep(name, run)


# --- results --------------------------------------------------------------------------------------------------------


@only_logic
def test_functions_without_annotations_can_return_standard_values(shop: Shop) -> None:  # contract: U3
    odd = [(1, {2}), {1: Decimal("1.10"), (2, 3): b"\0"}, {"$UUID": "text"}, {"at": [timedelta(1), Path("a")]}, None]
    functions: list[Any] = [uuid4, datetime.now, lambda: datetime.now(UTC), date.today, partial(same, odd)]

    @shop.job()
    def order(ctx: Context) -> None:
        shop.calls.append([ctx.step(str(n), function) for n, function in enumerate(functions)])
        ctx.sleep("rest", 1)

    assert shop.run(order.enqueue().id, 2) == "succeeded"
    first, second = shop.calls
    assert (first, first[-1], first[1].tzinfo) == (second, odd, None)
    assert [type(each).__name__ for each in first] == ["UUID", "datetime", "datetime", "date", "list"]


# --- failures -------------------------------------------------------------------------------------------------------


@only_logic
@pytest.mark.parametrize("method", ["step", "transaction", "astep", "atransaction"])
def test_a_failure_has_its_class_and_no_cause_in_every_attempt(shop: Shop, method: str) -> None:  # contract: U5
    def note(error: StepFailed) -> None:
        shop.calls.append((error.error_class, error.__cause__, error.__context__))

    def plain(ctx: Context) -> None:
        try:
            getattr(ctx, method)("charge", raise_, CardDeclined())
        except StepFailed as error:
            note(error)
        ctx.sleep("grace", 1)

    async def awaiting(ctx: Context) -> None:
        try:
            await getattr(ctx, method)("charge", raise_, CardDeclined())
        except StepFailed as error:
            note(error)
        await ctx.asleep("grace", 1)

    order = shop.job(retry_on=(OSError,))(awaiting if method.startswith("a") else plain)
    assert shop.run(order.enqueue().id, 2) == "succeeded"
    assert shop.calls == [(f"{__name__}.CardDeclined", None, None)] * 2


@pytest.mark.parametrize("own", [RuntimeError(), Retry(delay=1)], ids=["error", "retry"])
def test_only_a_replay_repeats_a_step_whose_failure_became_another_error(shop: Shop, own: Exception) -> None:
    # contract: U5, U12
    def charge() -> None:
        shop.calls.append("charge")
        if shop.broken:
            raise Dead("card declined")

    @shop.job(max_attempts=3)
    def order(ctx: Context) -> None:
        try:
            ctx.step("charge", charge)
        except StepFailed as error:
            shop.calls.append(error.step == "charge" and error.error_class.endswith("Dead"))
            raise own from error

    shop.broken, id = {1}, order.enqueue().id
    assert (shop.run(id, 4), shop.calls) == ("dead", ["charge", True, True, True])
    shop.broken = set()
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls[4:]) == ("succeeded", ["charge"])


@only_logic
@pytest.mark.parametrize("ship", [lambda: raise_(Retry(delay=30)), lambda: Retry(delay=30)], ids=["raised", "returned"])
def test_a_retry_on_the_last_attempt_is_a_final_failure(shop: Shop, ship: Callable[[], Any]) -> None:  # contract: U5
    @shop.job()
    def order(ctx: Context, catches: bool) -> None:
        with suppress(*[StepFailed] * catches):
            ctx.step("ship", ship)
        ctx.step("refund", shop.note, "refund")

    assert (shop.run(order.enqueue(True).id, 2), shop.calls) == ("succeeded", ["refund"])
    assert shop.run(id := order.enqueue(False).id, 2) == "dead"
    assert shop.t.jobs.get(id).category == "attempts_exhausted"


@only_logic
@pytest.mark.parametrize("how", ["transaction", "child"])
def test_a_compensation_waits_for_the_other_steps_of_a_gather(shop: Shop, how: str) -> None:  # contract: U6
    caught, work = asyncio.Event(), Work(shop)

    async def car() -> None:
        await caught.wait()
        await work("car")

    @shop.job()
    async def trip(ctx: Context) -> None:
        async def branch() -> None:
            await ctx.astep("car", car)
            await ctx.astep("insurance", work, "insurance")

        try:
            await asyncio.gather(branch(), ctx.astep("hotel", raise_, Dead("no room")))
        except StepFailed:
            caught.set()
            await (ctx.atransaction("r", work, "1") if how == "transaction" else ctx.achild("r", shop.day.prepare(1)))

    assert (shop.run(trip.enqueue().id), list(map(str, shop.calls))) == ("succeeded", ["car", "insurance", "1"])


@only_logic
def test_a_transaction_waits_for_a_step_on_another_thread(shop: Shop) -> None:  # contract: U6
    begun, never = threading.Event(), threading.Event()

    def car() -> None:
        begun.set()
        never.wait(0.2)
        shop.note("car")

    @shop.job()
    def trip(ctx: Context) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(ctx.step, "car", car)
            begun.wait()
            ctx.transaction("refund", shop.note, "refund")

    @shop.job()
    async def atrip(ctx: Context) -> None:
        begun.clear()
        step = asyncio.create_task(asyncio.to_thread(ctx.step, "car", car))
        await asyncio.to_thread(begun.wait)
        await ctx.atransaction("refund", shop.note, "refund")
        await step

    assert [shop.run(job.enqueue().id) for job in (trip, atrip)] == ["succeeded"] * 2
    assert shop.calls == ["car", "refund"] * 2


# --- cancellations --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["timeout", "race", "group"])
def test_a_step_that_the_handler_cancels_never_runs_again(shop: Shop, how: str) -> None:  # contract: U6
    work = Work(shop)

    async def second() -> None:
        await work.begun.wait()
        if how == "group":
            raise Dead("no")

    @shop.job()
    async def ship(ctx: Context) -> None:
        try:
            if how == "timeout":
                await time_out(ctx, "slow", work)
            elif how == "race":
                slow, fast = ctx.astep("slow", work, "slow"), ctx.astep("second", second)
                _, [loser] = await asyncio.wait(map(asyncio.create_task, (slow, fast)), return_when="FIRST_COMPLETED")
                loser.cancel()  # and doesn't wait for it
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.astep("slow", work, "slow"))
                    group.create_task(ctx.astep("second", second))
        except* TimeoutError, StepFailed:
            await ctx.astep("fallback", work, "fallback")
        await ctx.asleep("pickup", 1)

    assert shop.run(id := ship.enqueue().id, 2) == "succeeded"
    assert (shop.calls, shop.t.steps(id)["slow"].status) == (["slow"] + ["fallback"] * (how != "race"), "cancelled")


@only_logic
@pytest.mark.parametrize("why", ["timeout", "error", "deadline"])
def test_a_step_that_is_cancelled_with_its_attempt_runs_again(shop: Shop, why: str) -> None:  # contract: U6
    work = Work(shop)

    async def second() -> None:
        await work.begun.wait()
        if work.calls.count("slow") == 1 and shop.broken.pop():
            shop.t.advance(31) if why == "deadline" else raise_(OSError())

    @shop.job()
    async def ship(ctx: Context) -> None:
        if why == "timeout" and not work.calls:
            await time_out(ctx, "slow", work)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.astep("slow", work, "slow"))
                if ctx.attempt == 1 and why != "timeout":
                    group.create_task(ctx.astep("second", second))
        finally:
            await ctx.astep("last", work, "last")

    shop.broken = {1}
    assert (shop.run(ship.enqueue().id, 2), shop.calls) == ("succeeded", ["slow", "slow", "last"])


@only_logic
def test_the_timeouts_of_saved_cancellations_do_not_add_up(shop: Shop) -> None:  # contract: U5, U6
    work = Work(shop)

    @shop.job(max_attempts=1)
    async def ship(ctx: Context) -> None:
        for name in ("slow 1", "slow 2", "slow 3"):
            with suppress(TimeoutError):
                await time_out(ctx, name, work)
            await ctx.astep(f"after {name}", asyncio.sleep, 0)
            shop.t.advance(20)
        await ctx.asleep("pickup", 1)

    assert shop.run(ship.enqueue().id, 2) == "succeeded"


@pytest.mark.parametrize("statement", ["save", "load"])
def test_a_cancellation_during_a_statement_changes_no_branch(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:  # contract: U6
    work, real, cancels = Work(shop), getattr(sql, statement), list[Callable[[], object]]()

    def cancelling(*args: Any) -> Any:
        if cancels and (statement == "save" or work.calls):
            cancels.pop()()
            monkeypatch.setattr(sql, statement, real)
        return real(*args)

    @shop.job()
    async def ship(ctx: Context) -> None:
        task, loop = asyncio.create_task(ctx.astep("first", work, "first")), asyncio.get_running_loop()
        cancels.append(lambda: loop.call_soon_threadsafe(task.cancel))
        await asyncio.wait([task])
        if task.cancelled():
            await ctx.astep("fallback", work, "fallback")
        await ctx.asleep("pickup", 1)

    monkeypatch.setattr(sql, statement, cancelling)
    assert (shop.run(ship.enqueue().id, 3), shop.calls) == ("succeeded", ["first"])
    assert getattr(sql, statement) is real


@only_logic
def test_a_cancellation_from_inside_a_function_is_its_failure(shop: Shop) -> None:  # contract: U5
    @shop.job(max_attempts=1)
    async def ship(ctx: Context) -> None:
        async def cancelled() -> None:
            raise asyncio.CancelledError

        with suppress(StepFailed):
            await ctx.astep("first", cancelled)

    assert shop.run(id := ship.enqueue().id) == "succeeded"
    assert shop.t.steps(id)["first"].status == "failed"
