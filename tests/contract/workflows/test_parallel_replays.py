"""One replay retries every branch that has failed or timed out, unless a step has reacted to that (U5, U6)."""

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import anyio
import pytest

from rowlock import Context, Dead
from rowlock.errors import StepFailed
from rowlock.features.steps import sql
from support.live import time_out
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)
Body = Callable[[Context], Awaitable[Any]]
LOST = (StepFailed, TimeoutError)


class Flow:
    """A job whose steps call services. Until the first replay, a service can be "dead", "down" or "slow"."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        self.id = 0
        self.faults: dict[str, str] = {}
        self.cancelled: set[str] = set()
        """The steps that were saved as cancelled when the attempt began."""

    def start(self, body: Body, faults: dict[str, str], **options: Any) -> tuple[str, list[str]]:
        @self.shop.job(**options)
        async def order(ctx: Context) -> None:
            saved = await asyncio.to_thread(self.shop.t.app.steps.get, ctx.id)
            self.cancelled = {step.name for step in saved.steps if step.status == "cancelled"}
            self.turn = asyncio.Semaphore(1)
            await body(ctx)

        self.faults = faults
        self.job = order
        self.id = order.enqueue().id
        return self.run()

    def replay(self, *, force: bool = False) -> tuple[str, list[str]]:
        self.faults = {}
        self.shop.t.jobs.replay(self.id, force=force)
        return self.run()

    def run(self) -> tuple[str, list[str]]:
        """Run the job to its end. Return its state, and the calls that have succeeded meanwhile."""
        self.shop.calls.clear()
        while (state := self.shop.run(self.id)) == "pending":
            pass
        return state, sorted(self.shop.calls)

    async def call(self, name: str) -> None:
        match self.faults.get(name):
            case "dead":
                raise Dead("expired key")
            case "down":
                raise ConnectionError
            case "slow":
                await asyncio.Event().wait()
        self.shop.note(name)

    def timeout_for(self, name: str) -> float | None:
        """Return a timeout only for a step that would never end, so that a slow machine cancels no other."""
        return 0.01 if self.faults.get(name) == "slow" or name in self.cancelled else None

    async def step(self, ctx: Context, name: str, timer: str = "timeout") -> None:
        """Take a step with a timeout around it. Branches take turns, so each saves the failure of the one before."""
        async with self.turn:
            if timer == "wait_for":
                await asyncio.wait_for(ctx.astep(name, self.call, name), self.timeout_for(name))
            elif timer == "inner task":
                await asyncio.wait_for(asyncio.create_task(self.take(ctx, name)), self.timeout_for(name))
            elif timer == "anyio":
                with anyio.fail_after(self.timeout_for(name)):
                    await ctx.astep(name, self.call, name)
            else:
                async with asyncio.timeout(self.timeout_for(name)):
                    await ctx.astep(name, self.call, name)

    async def take(self, ctx: Context, name: str) -> None:
        await ctx.astep(name, self.call, name)

    async def fan_out(self, ctx: Context, names: Any, timer: str = "timeout") -> None:
        await ctx.agather(*(self.step(ctx, name, timer) for name in names))


@pytest.fixture
def flow(shop: Shop) -> Flow:
    return Flow(shop)


# --- one replay for all branches ------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize("faults", ["dead slow down", "dead dead dead", "down down down", "slow slow slow"])
@pytest.mark.parametrize("shape", ["timeout", "wait_for", "nested", "wrapped", "ended tasks"])
def test_one_replay_retries_every_failed_branch(flow: Flow, shape: str, faults: str) -> None:  # contract: U5, U6
    async def wrap(ctx: Context, name: str) -> None:
        try:
            await flow.step(ctx, name)
        except LOST as error:
            raise Dead("no") from error

    async def body(ctx: Context) -> None:
        if shape == "nested":
            await ctx.agather(flow.fan_out(ctx, "abc"), flow.fan_out(ctx, "de"))
        elif shape == "wrapped":
            await ctx.agather(*(wrap(ctx, name) for name in "abcde"))
        elif shape == "ended tasks":
            await asyncio.wait(tasks := [asyncio.create_task(flow.step(ctx, name)) for name in "abcde"])
            await ctx.agather(*tasks)
        else:
            await flow.fan_out(ctx, "abcde", shape)

    assert flow.start(body, dict(zip("abd", faults.split(), strict=True))) == ("dead", ["c", "e"])
    assert flow.replay() == ("succeeded", ["a", "b", "d"])


@pytest.mark.rest
@pytest.mark.parametrize("force", [False, True])
def test_two_thousand_failures_are_reopened_in_one_transaction(
    flow: Flow, force: bool, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U5
    names, reopen, transactions = [f"send:{number:04}" for number in range(2000)], sql.reopen, []
    monkeypatch.setattr(sql, "reopen", lambda *args, **kwargs: transactions.append(reopen(*args, **kwargs)))

    async def body(ctx: Context) -> None:
        try:
            await flow.fan_out(ctx, names)
        except StepFailed:
            if force:
                await flow.step(ctx, "alert")
            raise

    assert (flow.start(body, dict.fromkeys(names, "dead"))[0], len(transactions)) == ("dead", 1)
    assert flow.replay(force=force) == ("succeeded", names)


@pytest.mark.sql
def test_no_step_is_reopened_if_the_last_write_fails(flow: Flow, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: U5
    save_note = sql.save_note
    refused = []

    def refuse_fatal(conn: Any, db: Any, id: int, kind: str, name: str, *rest: Any) -> None:
        if kind == sql.FATAL:
            refused.append(name)
            raise RuntimeError
        save_note(conn, db, id, kind, name, *rest)

    async def alerting(ctx: Context) -> None:
        try:
            await flow.step(ctx, "b")
        finally:
            await flow.step(ctx, "alert")

    monkeypatch.setattr(sql, "save_note", refuse_fatal)
    flow.start(lambda ctx: ctx.agather(flow.step(ctx, "a"), alerting(ctx)), dict.fromkeys("ab", "dead"))
    statuses = {step.name: step.status for step in flow.shop.t.app.steps.get(flow.id).steps}
    assert (set(refused), statuses["a"]) == ({"b"}, "failed")


@only_logic
@pytest.mark.parametrize("has_reaction", [False, True])
def test_one_replay_retries_the_failures_that_the_jobs_timeout_has_hidden(flow: Flow, has_reaction: bool) -> None:
    # contract: U5
    async def alerting(ctx: Context) -> None:
        try:
            await flow.step(ctx, "b")
        except StepFailed:
            if has_reaction:
                await flow.step(ctx, "alert")
            raise

    async def hang(ctx: Context) -> None:
        await flow.step(ctx, "c")
        await flow.step(ctx, "d")
        if flow.faults:
            time_out()
            await asyncio.Event().wait()

    async def body(ctx: Context) -> None:
        await ctx.agather(flow.step(ctx, "a"), alerting(ctx), hang(ctx))

    assert flow.start(body, {"a": "down", "b": "down"}, max_attempts=1)[0] == "dead"
    assert flow.replay() == (("dead", ["a"]) if has_reaction else ("succeeded", ["a", "b"]))


@only_logic
def test_a_sync_step_passes_on_the_cancellation_of_its_own_event_loop(shop: Shop) -> None:  # contract: U6
    def charge() -> None:
        raise asyncio.CancelledError

    @shop.job()
    def order(ctx: Context) -> None:
        with suppress(asyncio.CancelledError):
            ctx.step("charge", charge)
        ctx.step("fallback", shop.note, "fallback")

    assert (shop.run(order.enqueue().id), shop.calls) == ("succeeded", ["fallback"])


@only_logic
@pytest.mark.parametrize("shape", ["def", "async def", "branches"])
def test_a_caught_failure_holds_no_memory(shop: Shop, shape: str, caplog: pytest.LogCaptureFixture) -> None:
    # contract: U5
    caplog.set_level("ERROR", "rowlock")  # pytest would keep each warning, and so its error

    class File:
        pass

    files = weakref.WeakSet[File]()

    def load() -> None:
        file = File()
        files.add(file)
        raise Dead("invalid")

    def count_files() -> None:
        gc.collect()
        shop.calls.append(len(files))

    def in_thread(ctx: Context) -> None:
        for number in range(10):
            with suppress(StepFailed):
                ctx.step(f"load:{number}", load)
        ctx.step("count", count_files)

    async def branch(ctx: Context, number: int) -> None:
        await ctx.astep(f"load:{number}", load)

    async def on_loop(ctx: Context) -> None:
        for number in range(10):
            with suppress(StepFailed):
                await (ctx.agather(branch(ctx, number)) if shape == "branches" else branch(ctx, number))
        await ctx.astep("count", count_files)

    assert shop.run(shop.job()(in_thread if shape == "def" else on_loop).enqueue().id) == "succeeded"
    assert shop.calls[0] <= 1  # the next step still refers to the failure that it has saved


# --- reactions ------------------------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize("fault", ["slow", "dead"])
@pytest.mark.parametrize("place", ["except", "after except"])
def test_a_refunded_branch_needs_force(flow: Flow, place: str, fault: str) -> None:  # contract: U5, U6
    async def ship(ctx: Context) -> None:
        try:
            return await flow.step(ctx, "ship")
        except LOST as error:
            failure = error
            if place == "except":
                await flow.step(ctx, "refund")
        if place == "after except":
            await flow.step(ctx, "refund")
        raise failure

    async def body(ctx: Context) -> None:
        await ctx.agather(flow.step(ctx, "invoice"), ship(ctx))

    assert flow.start(body, {"invoice": "dead", "ship": fault}) == ("dead", ["refund"])
    assert [flow.replay(), flow.replay()] == [("dead", ["invoice"]), ("dead", [])]
    facts = flow.shop.t.jobs.explain(flow.id).facts
    assert (facts["failed_steps"], "refund" in facts["later_steps"]) == (["ship"], True)
    assert flow.replay(force=True) == ("succeeded", ["ship"])


@only_logic
@pytest.mark.parametrize("outer", ["agather", "gather", "TaskGroup"])
def test_a_branch_that_refunds_after_the_timeout_of_an_inner_task_needs_force(flow: Flow, outer: str) -> None:
    # contract: U6
    async def ship(ctx: Context) -> None:
        try:
            return await flow.step(ctx, "ship", "inner task")
        except TimeoutError as error:
            failure = error
        await flow.step(ctx, "refund")
        raise failure

    async def body(ctx: Context) -> None:
        if outer == "TaskGroup":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(ship(ctx))
        else:
            await (ctx.agather if outer == "agather" else asyncio.gather)(ship(ctx))

    assert flow.start(body, {"ship": "slow"}) == ("dead", ["refund"])
    assert [flow.replay(), flow.replay(force=True)] == [("dead", []), ("succeeded", ["ship"])]


@only_logic
def test_the_timeouts_of_inner_tasks_without_a_reaction_need_no_force(flow: Flow) -> None:  # contract: U6
    async def body(ctx: Context) -> None:
        await ctx.agather(flow.step(ctx, "a", "inner task"), flow.step(ctx, "b"), flow.step(ctx, "c"))

    assert flow.start(body, dict.fromkeys("ab", "slow")) == ("dead", ["c"])
    assert flow.replay() == ("succeeded", ["a", "b"])


@only_logic
@pytest.mark.parametrize("fault", ["dead", "slow"])
def test_a_refunded_fan_out_needs_force(flow: Flow, fault: str) -> None:  # contract: U5, U6
    async def body(ctx: Context) -> None:
        try:
            return await flow.fan_out(ctx, "ab")
        except LOST as error:
            failure = error
        await flow.fan_out(ctx, ["refund a", "refund b"])
        raise failure

    assert flow.start(body, dict.fromkeys("ab", fault)) == ("dead", ["refund a", "refund b"])
    assert [flow.replay(), flow.replay(force=True)] == [("dead", []), ("succeeded", ["a", "b"])]


@only_logic
@pytest.mark.parametrize("timer", ["timeout", "wait_for"])
def test_a_replay_repeats_no_step_after_its_fallback(flow: Flow, timer: str) -> None:  # contract: U5, U6
    async def deliver(ctx: Context) -> None:
        try:
            await flow.step(ctx, "post", timer)
        except TimeoutError:
            await flow.step(ctx, "courier")

    async def body(ctx: Context) -> None:
        await ctx.agather(flow.step(ctx, "invoice"), deliver(ctx))

    assert flow.start(body, {"invoice": "dead", "post": "slow"}) == ("dead", ["courier"])
    assert flow.replay() == ("succeeded", ["invoice"])


@only_logic
def test_a_timeout_while_a_failure_is_read_does_not_undo_its_fallback(flow: Flow) -> None:  # contract: U5, U6
    async def deliver(ctx: Context) -> None:
        try:
            async with asyncio.timeout(0 if flow.faults.get("database") and flow.shop.calls else None):
                await ctx.astep("post", flow.call, "post")
        except StepFailed:
            await flow.step(ctx, "courier")
            raise Retried from None

    class Retried(Exception):
        """Leads to the last attempt, in which the saved steps are read too slowly."""

    async def body(ctx: Context) -> None:
        await ctx.agather(deliver(ctx))

    assert flow.start(body, {"post": "dead", "database": "slow"}) == ("dead", ["courier"])
    assert flow.shop.t.jobs.get(flow.id).error_class == "TimeoutError"
    assert flow.replay() == ("dead", [])


@only_logic
def test_a_forced_replay_runs_the_step_that_a_group_in_a_branch_has_cancelled(flow: Flow) -> None:  # contract: U5
    async def group(ctx: Context) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for name in "fails", "cancelled":
                    tasks.create_task(ctx.astep(name, flow.call, name))
        except* StepFailed:
            await flow.step(ctx, "alert")
            raise

    async def body(ctx: Context) -> None:
        await ctx.agather(group(ctx), flow.step(ctx, "other"))

    assert flow.start(body, {"fails": "dead", "cancelled": "slow"}) == ("dead", ["alert", "other"])
    assert flow.replay(force=True) == ("succeeded", ["cancelled", "fails"])


@pytest.mark.sql
def test_a_parent_names_the_timed_out_child_that_needs_force(flow: Flow, shop: Shop) -> None:  # contract: U5
    @shop.job(max_attempts=1)
    async def shipment(ctx: Context) -> None:
        try:
            await flow.step(ctx, "ship")
        finally:
            await flow.step(ctx, "alert")

    async def body(ctx: Context) -> None:
        await ctx.achild("shipment", shipment.prepare())

    assert flow.start(body, {"ship": "slow"}) == ("dead", ["alert"])
    shop.t.jobs.replay(shop.t.jobs.explain(flow.id).facts["child"], force=True)
    assert flow.replay() == ("succeeded", ["ship"])


# --- timeouts that name no step ------------------------------------------------------------------------------------


@only_logic
def test_the_timeout_of_anyio_needs_force(flow: Flow) -> None:  # contract: U6
    assert flow.start(lambda ctx: flow.fan_out(ctx, "abc", "anyio"), dict.fromkeys("ab", "slow")) == ("dead", ["c"])
    assert [flow.replay(), flow.replay(force=True)] == [("dead", []), ("succeeded", ["a", "b"])]


@only_logic
def test_a_timeout_around_agather_names_none_of_its_steps(flow: Flow) -> None:  # contract: U6
    async def reserve(ctx: Context, name: str) -> None:
        await ctx.astep(name, flow.call, name)

    async def book(ctx: Context) -> None:
        try:
            async with asyncio.timeout(0.2 if flow.faults or flow.cancelled else None):
                return await ctx.agather(reserve(ctx, "flight"), reserve(ctx, "hotel"))
        except TimeoutError as error:
            failure = error
        await flow.step(ctx, "refund")
        raise failure

    assert flow.start(lambda ctx: ctx.agather(book(ctx)), {"flight": "slow", "hotel": "slow"}) == ("dead", ["refund"])
    assert [flow.replay(), flow.replay(force=True)] == [("dead", []), ("succeeded", ["flight", "hotel"])]


@only_logic
def test_the_handlers_own_timeout_retries_no_replaced_step(flow: Flow) -> None:  # contract: U6
    async def post(ctx: Context) -> str | None:
        try:
            return await flow.step(ctx, "post")
        except TimeoutError:
            return "late"

    async def deliver(ctx: Context) -> None:
        if "late" in await ctx.agather(post(ctx)):
            await flow.step(ctx, "courier")

    async def body(ctx: Context) -> None:
        await ctx.agather(deliver(ctx))
        if flow.faults:
            raise TimeoutError

    assert flow.start(body, {"post": "slow"}) == ("dead", ["courier"])
    assert flow.replay() == ("succeeded", [])


# --- before a replay ------------------------------------------------------------------------------------------------


@only_logic
@pytest.mark.parametrize(("slow", "warnings"), [("a", 3), ("b", 0)])
def test_each_attempt_warns_if_no_retry_calls_a_timed_out_step(
    flow: Flow, slow: str, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:  # contract: U6
    assert flow.start(lambda ctx: flow.fan_out(ctx, "ab"), {slow: "slow"}, max_attempts=3)[0] == "dead"
    advice = [message for message in caplog.messages if "move the timeout into the step's function" in message]
    assert [f"step {slow!r} has timed out" in message for message in advice] == [True] * warnings


@only_logic
def test_a_timeout_that_a_patch_moves_into_the_function_is_retried(flow: Flow, shop: Shop) -> None:  # contract: U6
    async def call(name: str) -> None:
        try:
            async with asyncio.timeout(flow.timeout_for(name)):
                await flow.call(name)
        finally:
            flow.faults.pop(name, None)

    async def body(ctx: Context) -> None:
        is_deployed = ctx.attempt > 1 or "a" not in flow.faults or ctx.id != flow.id
        if is_deployed and await ctx.apatched("inner timeout"):
            await ctx.agather(*(ctx.astep(name, call, name) for name in "ab"))
        else:
            await flow.fan_out(ctx, "ab")

    assert flow.start(body, {"a": "slow"}) == ("dead", ["b"])
    assert flow.replay() == ("succeeded", ["a"])
    flow.faults = {"a": "slow"}
    shop.calls.clear()
    assert (shop.run(flow.job.enqueue().id, 2), shop.calls) == ("succeeded", ["b", "a"])


@only_logic
@pytest.mark.parametrize("place", ["handler", "another branch"])
def test_no_later_attempt_calls_a_timed_out_step_after_its_fallback(flow: Flow, place: str) -> None:  # contract: U6
    async def body(ctx: Context) -> None:
        is_late, has_ended = asyncio.Event(), asyncio.Event()

        async def post() -> None:
            with suppress(TimeoutError):
                await flow.step(ctx, "post")
            is_late.set()
            await has_ended.wait()

        async def courier() -> None:
            try:
                await flow.step(ctx, "courier")
                if flow.faults:
                    flow.faults = {}
                    await ctx.astep("mail", flow.shop.fail, "outage")
            finally:
                has_ended.set()

        async def stand_by() -> None:
            await is_late.wait()
            await courier()

        try:
            await (flow.fan_out(ctx, ["post", "label"]) if place == "handler" else ctx.agather(post(), stand_by()))
        except TimeoutError:
            await courier()

    state, calls = flow.start(body, {"post": "slow"})
    assert (state, [call for call in calls if call != "label"]) == ("succeeded", ["courier", "outage"])


@only_logic
@pytest.mark.rest
@pytest.mark.parametrize("place", ["handler", "branch"])
def test_caught_timeouts_can_together_outlast_the_jobs_timeout(flow: Flow, place: str) -> None:  # contract: U6
    async def fetch(ctx: Context, name: str) -> None:
        with suppress(TimeoutError if place == "branch" else ()):
            async with flow.turn, asyncio.timeout(1):
                await ctx.astep(name, flow.call, name)

    async def body(ctx: Context) -> None:
        try:
            await ctx.agather(*(fetch(ctx, name) for name in "abcde"))
        except TimeoutError:
            await flow.step(ctx, "fallback")

    ended = flow.start(body, dict.fromkeys("abcde", "slow"), max_attempts=1, timeout=4)
    assert ended == ("succeeded", ["fallback"] if place == "handler" else [])


# --- a `def` handler ------------------------------------------------------------------------------------------------


@only_logic
def test_a_pool_with_submit_runs_no_step_after_the_fallback(shop: Shop) -> None:  # contract: U6
    def reserve(item: int) -> None:
        if item == 1:
            raise Dead("sold out")
        shop.note("reserve")

    @shop.job()
    def order(ctx: Context) -> None:
        with ThreadPoolExecutor(2) as pool:
            futures = [pool.submit(ctx.step, f"reserve:{item}", reserve, item) for item in range(8)]
        try:
            for future in futures:
                future.result()
        except StepFailed:
            ctx.step("release", shop.note, "release")
        ctx.sleep("cool off", 1)

    assert (shop.run(order.enqueue().id, 2), shop.calls) == ("succeeded", ["reserve"] * 7 + ["release"])
