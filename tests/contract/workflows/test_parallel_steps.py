"""`ctx.agather` lets every branch end, and going on after a failure in a `TaskGroup` shows itself (U6, U12)."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from rowlock import Context, Dead, Snooze
from rowlock.errors import StepError, StepFailed
from rowlock.features.steps import sql
from rowlock.testing import context
from support.shop import Shop, only_logic, open_shop
from support.waiting import wait_until, wait_until_async

shop = pytest.fixture(open_shop)


def run(shop: Shop, body: Callable[[Context], Awaitable[Any]], rounds: int = 3) -> Any:
    """Run a job with this handler, and return its record."""

    @shop.job()
    async def order(ctx: Context) -> None:
        await body(ctx)

    shop.run(id := order.enqueue().id, rounds)
    return shop.t.jobs.get(id)


def decline() -> None:
    raise Dead("declined")


async def pause() -> None:
    for _ in range(100):  # more turns of the event loop than a saved failure needs to cancel a group
        await asyncio.sleep(0)


async def end_with(error: BaseException, *, is_late: bool = False) -> None:
    if is_late:
        await pause()
    raise error


# --- agather --------------------------------------------------------------------------------------------------------


def test_each_attempt_gets_the_results_in_the_order_of_the_arguments(shop: Shop) -> None:  # contract: U6
    views = []

    async def write() -> None:
        await shop.day.using(delay="9d").aenqueue(1)

    async def body(ctx: Context) -> None:
        async def slow() -> str:
            await wait_until_async(lambda: shop.calls)
            return await ctx.astep("slow", str, "slow")

        nested = ctx.agather(ctx.astep("fast", shop.note, "fast"), ctx.apatched("new"))
        branches = slow(), ctx.astep("charge", decline), nested, ctx.atransaction("write", write), ctx.agather()
        first, failure, [_, is_new], *others = await ctx.agather(*branches, return_exceptions=True)
        views.append([first, failure.step, is_new, *others])
        await ctx.asleep("wait", 1)

    job = run(shop, body)
    assert (job.state, shop.calls, views) == ("succeeded", ["fast"], [["slow", "charge", True, None, []]] * 2)
    assert set(shop.t.steps(job.id)) == {"slow", "charge", "fast", "new", "write", "wait"}
    assert len(shop.t.jobs.list(job="day").items) == 1


@only_logic
@pytest.mark.parametrize("place", ["step", "between steps"])
def test_an_error_that_is_retried_is_no_result(shop: Shop, place: str) -> None:  # contract: U6
    async def body(ctx: Context) -> None:
        charge = shop.note if "outage" in shop.calls else lambda _: shop.fail("outage")

        async def pay() -> None:
            await ctx.astep("charge", charge, "charge") if place == "step" else charge("charge")

        await ctx.agather(ctx.astep("reserve", list), pay(), return_exceptions=True)
        shop.note("ship")

    assert (run(shop, body).state, shop.calls) == ("succeeded", ["outage", "charge", "ship"])


@only_logic
def test_dead_in_a_branch_compensates_after_the_other_branches(shop: Shop) -> None:  # contract: U6, U20
    async def body(ctx: Context) -> None:
        await ctx.aadd_compensation("refund", shop.day.prepare(1))
        await ctx.agather(end_with(Dead("fraud")), ctx.astep("charge", shop.note, "charge"), return_exceptions=True)
        await ctx.astep("ship", shop.note, "ship")

    assert (run(shop, body).state, shop.calls) == ("dead", ["charge", 1])


@pytest.mark.parametrize(
    ("milder", "raised", "return_exceptions"),
    [
        (StepFailed("no"), OSError(), False),
        (StepFailed("no"), OSError(), True),
        (OSError(), Snooze(100), False),
        (Snooze(100), Dead("fraud"), True),
        (Dead("fraud"), BaseException(), True),
    ],
)
def test_the_gravest_error_is_raised(milder: Exception, raised: BaseException, return_exceptions: bool) -> None:
    # contract: U6, U13
    branches = end_with(milder), end_with(raised, is_late=True)
    with pytest.raises(type(raised)) as caught:
        asyncio.run(context().agather(*branches, return_exceptions=return_exceptions))
    assert caught.value is raised


def test_the_first_failure_of_the_arguments_is_raised() -> None:  # contract: U6, U13
    with pytest.raises(StepFailed, match="first"):
        asyncio.run(context().agather(end_with(StepFailed("first"), is_late=True), end_with(StepFailed("second"))))


@pytest.mark.parametrize("return_exceptions", [False, True])
def test_an_exception_that_a_branch_returns_is_its_result(return_exceptions: bool) -> None:  # contract: U6, U13
    ctx, values = context(), [OSError(), StepFailed("no"), Dead("no"), asyncio.CancelledError()]
    branches = (ctx.astep("step", lambda it: it, value) for value in values)
    assert asyncio.run(ctx.agather(*branches, return_exceptions=return_exceptions)) == values


def test_a_list_of_branches_is_refused() -> None:  # contract: U6
    with pytest.raises(StepError, match="got a list"):
        asyncio.run(context().agather([]))


@only_logic
@pytest.mark.parametrize("waits_for_it", [True, False])
def test_a_cancellation_ends_every_branch(shop: Shop, waits_for_it: bool) -> None:  # contract: U6, U24
    async def quote() -> None:
        shop.note("begun")
        try:
            await asyncio.Event().wait()
        finally:
            await pause()
            shop.note("ended")

    async def body(ctx: Context) -> None:
        task = asyncio.create_task(ctx.agather(ctx.astep("quote", quote), return_exceptions=True))
        await wait_until_async(lambda: shop.calls)
        task.cancel()
        if waits_for_it:
            await asyncio.wait([task])
            assert (task.cancelled(), shop.calls) == (True, ["begun", "ended"])

    assert (run(shop, body).state, shop.calls) == ("succeeded", ["begun", "ended"])


@only_logic
def test_a_step_that_outlives_the_handler_can_gather_in_its_function(shop: Shop) -> None:  # contract: U6, U24
    async def quote() -> None:
        shop.note("begun")
        await wait_until_async(lambda: "returns" in shop.calls)
        shop.note("ended")

    async def body(ctx: Context) -> None:
        tasks.append(asyncio.create_task(ctx.astep("quotes", lambda: ctx.agather(quote()))))
        await wait_until_async(lambda: shop.calls)
        shop.note("returns")

    tasks: list[Any] = []
    assert (run(shop, body).state, shop.calls) == ("succeeded", ["begun", "returns", "ended"])


@only_logic
@pytest.mark.parametrize("is_alone", [False, True])
def test_a_wait_in_a_branch_must_run_alone(shop: Shop, is_alone: bool) -> None:  # contract: U6
    async def body(ctx: Context) -> None:
        others = [] if is_alone else [ctx.astep("charge", list)]
        await ctx.agather(*others, ctx.asleep("wait", 1), return_exceptions=True)
        shop.note("ship")

    job = run(shop, body)
    assert (job.state, shop.calls) == (("succeeded", ["ship"]) if is_alone else ("dead", []))
    assert is_alone or "must run alone" in job.error_summary


@only_logic
@pytest.mark.parametrize("has_fallback", [False, True])
def test_a_replay_retries_a_nested_failure_unless_a_fallback_has_followed(shop: Shop, has_fallback: bool) -> None:
    # contract: U5, U6
    async def body(ctx: Context) -> None:
        async def charge() -> None:
            await ctx.astep("charge", decline if shop.broken else lambda: shop.note("charge"))

        async def pay() -> None:
            [failure] = await ctx.agather(charge(), return_exceptions=True)
            if failure and has_fallback:
                await ctx.astep("invoice", shop.note, "invoice")
            if failure:
                raise failure

        await ctx.agather(pay())

    shop.broken.add(0)
    id = run(shop, body).id
    shop.broken.clear()
    shop.t.jobs.replay(id)
    assert (shop.run(id, 2), shop.calls) == (("dead", ["invoice"]) if has_fallback else ("succeeded", ["charge"]))


# --- a TaskGroup ----------------------------------------------------------------------------------------------------


async def fail_beside(shop: Shop, ctx: Context, branch: Callable[[], Awaitable[Any]], *, place: str = "task") -> None:
    """Run a branch in a group, and catch the failure of a step that outlasts it in the first attempt."""

    async def charge() -> None:
        await wait_until_async(lambda: "reserved" in shop.calls)
        decline()

    async def reserve() -> None:
        await branch()
        shop.note("reserved")

    await ctx.astep("check", list)  # loads the saved steps, so that the database's speed doesn't matter below
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.astep("charge", charge))
            await reserve() if place == "block" else group.create_task(reserve())


@only_logic
@pytest.mark.parametrize("place", ["task", "block"])
def test_a_result_that_a_group_has_missed_stops_the_job(shop: Shop, place: str) -> None:  # contract: U12, U30
    async def body(ctx: Context) -> None:
        async def reserve() -> None:
            await pause()
            await ctx.astep("reserve", list)

        await fail_beside(shop, ctx, reserve, place=place)
        await ctx.astep("invoice", shop.note if "outage" in shop.calls else lambda _: shop.fail("outage"), "invoice")

    job = run(shop, body)
    assert (job.error_class, shop.calls) == ("rowlock.errors.StepError", ["reserved", "outage"])
    assert all(word in job.error_summary for word in ("'reserve'", "TaskGroup", "ctx.agather"))


@only_logic
@pytest.mark.parametrize("marker", ["compensation", "patch"])
def test_a_job_whose_group_cancels_a_saved_marker_dies_of_that(shop: Shop, marker: str) -> None:  # contract: U6, U12
    async def body(ctx: Context) -> None:
        undo = shop.day.prepare(1)
        await fail_beside(
            shop, ctx, lambda: ctx.apatched("room") if marker == "patch" else ctx.aadd_compensation("room", undo)
        )
        await ctx.asleep("answer", 1)

    job = run(shop, body, 4)
    assert (job.state, job.error_class, shop.calls) == ("dead", "rowlock.errors.SafeError", ["reserved"])
    assert all(word in job.error_summary for word in ("'room'", "TaskGroup", "ctx.agather"))


@only_logic
def test_a_saga_with_a_step_in_finally_after_its_group_stops_until_it_is_cancelled(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U12
    is_saving = threading.Event()
    has_failed = threading.Event()
    save = sql.save

    def save_slowly(conn: Any, db: Any, record: Any, step: Any) -> None:
        """Let the charge fail while the reservation is saved. The group's cancellation then ends the attempt."""
        if step.name == "reserve":
            is_saving.set()
            wait_until(has_failed.is_set)
        save(conn, db, record, step)

    async def charge() -> None:
        await wait_until_async(is_saving.is_set)
        shop.note("declined")
        decline()

    async def body(ctx: Context) -> None:
        await ctx.aadd_compensation("release", shop.day.prepare(1))
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.astep("charge", charge)).add_done_callback(lambda _: has_failed.set())
                await pause()
                await ctx.astep("reserve", shop.note, "reserved")
        finally:
            await ctx.astep("close", shop.note, "closed")

    monkeypatch.setattr(sql, "save", save_slowly)
    job = run(shop, body)
    assert (job.state, job.error_class, job.compensation) == ("dead", "rowlock.errors.StepError", "outstanding")
    assert all(word in job.error_summary for word in ("'close'", "TaskGroup"))
    assert "outstanding_compensation" in {each.kind for each in shop.t.app.status().problems if each.needs_attention}
    assert shop.calls == ["reserved", "declined"]

    shop.t.jobs.cancel(job.id)
    assert (shop.run(job.id, 3), shop.calls) == ("cancelled", ["reserved", "declined", 1])


@only_logic
def test_a_job_that_dies_of_cancelling_its_background_task_names_that_cause(shop: Shop) -> None:  # contract: U6, U12
    async def body(ctx: Context) -> None:
        async def report() -> None:
            await ctx.astep("report", list)
            shop.note("reported")
            await asyncio.Event().wait()

        async def work() -> None:
            await wait_until_async(lambda: shop.calls)

        background = asyncio.create_task(report())
        await ctx.astep("work", work)
        background.cancel()
        await asyncio.wait([background])
        await ctx.asleep("answer", 1)

    job = run(shop, body, 4)
    assert (job.state, job.error_class, shop.calls) == ("dead", "rowlock.errors.SafeError", ["reported"])
    assert all(word in job.error_summary for word in ("'report'", "background task"))


@only_logic
def test_a_child_that_dies_of_its_group_does_not_keep_its_parent_waiting(shop: Shop) -> None:  # contract: U11, U12
    @shop.job()
    async def child(ctx: Context) -> None:
        await fail_beside(shop, ctx, lambda: ctx.acancel_after("7d"))
        await ctx.asleep("answer", 1)

    async def body(ctx: Context) -> None:
        [failure] = await ctx.achildren("children", [child.prepare()], return_exceptions=True)
        shop.note(failure.state)

    assert (run(shop, body, 5).state, shop.calls) == ("succeeded", ["reserved", "dead"])


@only_logic
def test_a_late_cancellation_is_retried_despite_retry_on(shop: Shop) -> None:  # contract: U6
    attempts = []

    @shop.job(retry_on=(ConnectionError,))
    async def order(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        await ctx.aadd_compensation("undo", shop.day.prepare(1))
        if len(attempts) == 1:
            raise ConnectionError
        is_cancelled = asyncio.Event()

        async def outlast() -> None:
            shop.note("begun")
            await is_cancelled.wait()

        sibling = asyncio.create_task(ctx.astep("sibling", outlast))  # its checkpoint resets the attempts
        await wait_until_async(lambda: shop.calls or sibling.done())
        shop.calls.clear()
        late = asyncio.create_task(ctx.acancel_after("7d"))
        await asyncio.sleep(0)
        if len(attempts) == 2:
            late.cancel()
        await asyncio.wait([late])
        is_cancelled.set()
        await sibling
        await ctx.astep("end", list)

    assert (shop.run(order.enqueue().id, 4), attempts) == ("succeeded", [1, 2, 2])
