"""A saga compensates after an interrupted step, and only a forced replay retries a failure that steps have followed."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from rowlock import Context, Dead, Signal
from rowlock.errors import InvalidState, SignalTimeout, StepFailed
from support.live import hang_until_timeout, time_out
from support.shop import Shop, only_logic, open_shop
from support.waiting import work_for

shop = pytest.fixture(open_shop)


class Bank:
    """A refund, and a saga that adds it."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop

        @shop.job()
        def refund() -> None:
            shop.note("refund")

        self.refund = refund

    def enqueue(self, body: Any, *, as_child: bool = False) -> int:
        child = self.shop.job(name="child")(body)

        @self.shop.job()
        async def order(ctx: Context) -> None:
            await ctx.aadd_compensation("refund", self.refund.prepare())
            await (ctx.achild("pay", child.prepare()) if as_child else body(ctx))
            await ctx.asleep("pack", "1d")

        return order.enqueue().id


@pytest.fixture
def bank(shop: Shop) -> Bank:
    return Bank(shop)


@only_logic
@pytest.mark.parametrize("as_child", [False, True])
def test_a_cancel_compensates_after_a_step_has_timed_out(shop: Shop, bank: Bank, as_child: bool) -> None:
    # contract: U20
    async def charge() -> None:
        shop.note("charge")
        if shop.calls == ["charge"]:
            await hang_until_timeout()

    async def pay(ctx: Context) -> None:
        await ctx.astep("charge", charge)

    id = bank.enqueue(pay, as_child=as_child)
    assert shop.run(id, 2) == "pending"
    shop.t.jobs.cancel(id)
    assert (shop.run(id), shop.calls) == ("cancelled", ["charge", "charge", "refund"])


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


# --- steps beside an error ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_saga", [True, False])
@pytest.mark.parametrize("cleanup", ["step", "flaky step", "child"])
@pytest.mark.parametrize("failing", ["step", "child"])
def test_only_force_retries_a_failure_that_has_led_to_a_step(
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
    facts = shop.t.jobs.explain(id).facts
    assert (facts["failed_steps"], facts["later_steps"]) == (["charge"], ["close"])
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls[1:]) == ("succeeded", ["charged", "ship"])


def carrier(shop: Shop, down: set[str]) -> Any:
    """Return a step's function that fails for the calls in `down`, and notes the others."""

    def call(what: str) -> None:
        if what in down:
            raise OSError
        shop.note(what)

    return call


@only_logic
@pytest.mark.parametrize("end", ["raise", "Dead", "another error", "a wait", "a compensation"])
def test_a_forced_replay_finishes_a_paid_order(shop: Shop, bank: Bank, end: str) -> None:  # contract: U5
    call = carrier(shop, down := {"first card", "ship"})

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.step("first card", call, "first card")
        except StepFailed:
            ctx.step("second card", call, "charge")
        if end != "a compensation":
            ctx.point_of_no_return()
        try:
            ctx.step("ship", call, "ship")
        except Exception:
            ctx.step("alert", call, "alert")
            if end == "a wait":
                ctx.sleep("pause", "1m")
            elif end == "a compensation":
                ctx.add_compensation("refund", bank.refund.prepare())
            elif end != "raise":
                raise (Dead("no carrier") if end == "Dead" else RuntimeError()) from None
            raise
        ctx.sleep("delivery", "1m")
        ctx.step("mail", call, "mail")

    id = order.enqueue().id
    assert shop.run(id, 2) == "dead"
    down.clear()
    why = shop.t.jobs.explain(id)
    assert (why.facts["failed_steps"], why.facts["later_steps"][0]) == (["ship"], "alert")
    assert why.clauses[-1].index("'alert'") < why.clauses[-1].index("--force") < why.clauses[-1].index("--restart")
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id, 2), shop.calls) == ("succeeded", ["charge", "alert", "ship", "mail"])


@only_logic
@pytest.mark.parametrize("then", ["mail after except", "mail inside except", "raise", "refund and raise"])
def test_no_replay_ships_again_after_a_fallback(shop: Shop, then: str) -> None:  # contract: U5
    call = carrier(shop, down := {"ship", "mail"})

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        ctx.point_of_no_return()
        try:
            ctx.step("ship", call, "ship")
        except StepFailed:
            ctx.step("instead", call, "refund" if "refund" in then else "fallback")
            if "raise" in then:
                raise
            if then == "mail inside except":
                ctx.step("mail", call, "mail")
        if then == "mail after except":
            ctx.step("mail", call, "mail")

    id = order.enqueue().id
    assert shop.run(id) == "dead"
    down.clear()
    # If the mail has ended the job, even force leaves the earlier failure alone.
    assert ("failed_steps" in shop.t.jobs.explain(id).facts) == ("raise" in then)
    shop.t.jobs.replay(id, force="mail" in then)
    assert (shop.run(id), shop.calls[1:]) == (("dead", []) if "raise" in then else ("succeeded", ["mail"]))


def pay_with_second_card(ctx: Context, call: Any) -> None:
    try:
        ctx.step("first card", call, "first card")
    except StepFailed:
        ctx.step("second card", call, "charge")


@only_logic
@pytest.mark.parametrize("end", ["Dead", "timeout", "failed alert", "failed second carrier"])
def test_force_retries_the_latest_failure_however_the_job_has_ended(shop: Shop, end: str) -> None:  # contract: U5
    call = carrier(shop, down := {"first card", "ship", "failed alert", "failed second carrier"})

    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        await asyncio.to_thread(pay_with_second_card, ctx, call)
        for name in ("ship", end) if "carrier" in end else ("ship",):
            with suppress(StepFailed):
                await ctx.astep(name, call, name)
                return
        await ctx.astep("alert", call, end if "alert" in end else "alert")
        if end == "timeout":
            await hang_until_timeout()
        raise Dead("no carrier")

    id = order.enqueue().id
    assert shop.run(id) == "dead"
    facts = shop.t.jobs.explain(id).facts
    assert (facts["failed_steps"], facts["later_steps"]) == (["ship", end] if "carrier" in end else ["ship"], ["alert"])
    down -= {"first card", "ship"}
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), [each for each in shop.calls if each != "alert"]) == ("succeeded", ["charge", "ship"])


@only_logic
@pytest.mark.parametrize("stops_in", ["step", "child", "cancelled sleep"])
def test_a_needless_force_does_not_charge_again(shop: Shop, stops_in: str) -> None:  # contract: U5
    call = carrier(shop, down := {"first card", "ship"})
    ship = shop.job(max_attempts=1)(call)

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        pay_with_second_card(ctx, call)
        if stops_in == "child":
            ctx.child("ship", ship.prepare("ship"))
            return
        ctx.sleep("pause", "15m" if "sleep" in stops_in else 0)
        ctx.step("ship", call, "ship")

    if shop.run(id := order.enqueue().id) == "pending":
        shop.t.jobs.cancel(id)
    assert "failed_steps" not in shop.t.jobs.explain(id).facts
    down.clear()
    shop.t.jobs.replay(job="order", state=shop.t.jobs.get(id).state, force=True)
    assert (shop.run(id, 2), shop.calls) == ("succeeded", ["charge", "ship"])


@only_logic
def test_a_step_that_fails_again_needs_force_again(shop: Shop, bank: Bank) -> None:  # contract: U5
    call = carrier(shop, down := {"ship"})

    @shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", bank.refund.prepare())
        try:
            ctx.step("ship", call, "ship")
        except StepFailed:
            ctx.step("refund", call, "refund")
            ctx.drop_compensation("refund")
            raise

    id = order.enqueue().id
    assert shop.run(id, 2) == "dead"
    shop.t.jobs.replay(id, force=True)
    assert shop.run(id, 2) == "dead"
    down.clear()
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("dead", ["refund"])
    assert shop.t.jobs.explain(id).facts["later_steps"] == ["refund"]
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("succeeded", ["refund", "ship"])


@only_logic
@pytest.mark.parametrize("end", ["raise", "Dead", "another error"])
def test_a_second_force_retries_the_new_failure(shop: Shop, end: str) -> None:  # contract: U5
    call = carrier(shop, down := {"reserve", "first card", "mail"})

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.step("reserve", call, "reserve")
            pay_with_second_card(ctx, call)
            ctx.step("mail", call, "mail")
        except StepFailed:
            ctx.step("alert", call, "alert")
            if end == "raise":
                raise
            raise (Dead("failed") if end == "Dead" else RuntimeError()) from None

    shop.run(id := order.enqueue().id)
    down.remove("reserve")
    shop.t.jobs.replay(id, force=True)
    assert shop.run(id) == "dead"
    why = shop.t.jobs.explain(id)
    assert (why.facts["failed_steps"], why.facts["later_steps"]) == (["mail"], ["alert"])
    assert ("try a plain replay" if end == "another error" else "ends the same way") in why.clauses[-1]
    down.clear()
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("succeeded", ["alert", "reserve", "charge", "mail"])


@pytest.mark.parametrize(("end", "first"), [("Dead", "invoice"), ("Dead", "ship"), ("bug", "invoice"), ("bug", "ship")])
def test_force_leaves_a_parallel_fallback_alone(shop: Shop, end: str, first: str) -> None:  # contract: U5
    call = carrier(shop, down := {"dhl", "invoice"})

    @shop.job(max_attempts=1)
    async def order(ctx: Context) -> None:
        has_shipped = asyncio.Event()

        async def ship() -> None:
            try:
                await ctx.astep("dhl", dhl)
            except StepFailed:
                await ctx.astep("ups", call, "ups")
            has_shipped.set()

        async def dhl() -> None:
            call("dhl")

        async def invoice() -> None:
            await has_shipped.wait()
            if end == "bug":  # only the time tells which failure was the last
                shop.t.advance(1)
            call("invoice")

        branches = [ctx.astep("invoice", invoice), ship()]
        try:
            await asyncio.gather(*(branches if first == "invoice" else reversed(branches)))
        except StepFailed:
            await ctx.astep("alert", call, "alert")
            raise (Dead("no invoice") if end == "Dead" else KeyError()) from None

    id = order.enqueue().id
    assert shop.run(id) == "dead"
    down.clear()
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("succeeded", ["ups", "alert", "invoice"])


@pytest.mark.parametrize("parent", ["waits", "alerts", "is a child"])
def test_a_parent_names_the_child_that_needs_force(shop: Shop, parent: str) -> None:  # contract: U5, U10
    call = carrier(shop, down := {"ship"})

    @shop.job(max_attempts=1)
    def shipment(ctx: Context) -> None:
        try:
            ctx.step("ship", call, "ship")
        finally:
            ctx.step("alert", call, "alert")

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.child("shipment", shipment.prepare())
        except StepFailed:
            if parent == "alerts":
                ctx.step("alert", list)
            raise

    @shop.job(max_attempts=1)
    def basket(ctx: Context) -> None:
        ctx.child("order", order.prepare())

    id = (basket if parent == "is a child" else order).enqueue().id
    assert shop.run(id) == "dead"
    down.clear()
    [child] = shop.t.jobs.list(job="shipment").items
    facts = shop.t.jobs.explain(id).facts
    if parent == "is a child":
        facts = shop.t.jobs.explain(facts["child"]).facts
    assert (facts["child"], "failed_steps" in facts) == (child.id, parent == "alerts")
    shop.t.jobs.replay(child.id, force=True)
    shop.t.jobs.replay(id, force=parent == "alerts")
    assert (shop.run(id), shop.calls) == ("succeeded", ["alert", "ship"])


def test_a_forced_replay_keeps_the_order_of_compensations(shop: Shop) -> None:  # contract: U5, U20
    call = carrier(shop, down := {"hotel"})
    undo, trip = shop.job()(call), ["flight", "hotel", "car", "tour", "dinner"]

    @shop.job(max_attempts=1)
    def book(ctx: Context) -> None:
        failure = None
        for name in trip:
            ctx.add_compensation(name, undo.prepare(name))
            try:
                ctx.step(name, call, name)
            except StepFailed as error:
                failure = error
        raise failure or Dead("called off")

    id = book.enqueue().id
    assert shop.run(id) == "dead"
    down.clear()
    shop.calls.clear()
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("dead", ["hotel", *reversed(trip)])


@only_logic
def test_force_forgets_a_failure_that_new_code_has_handled(shop: Shop) -> None:  # contract: U5
    call, has_fallback = carrier(shop, down := {"ship", "mail"}), False

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        try:
            ctx.step("ship", call, "ship")
        except StepFailed:
            ctx.step("alert", call, "alert")
            if not has_fallback:
                raise
            ctx.step("fallback", call, "fallback")
        ctx.step("mail", call, "mail")

    shop.run(id := order.enqueue().id)
    has_fallback = True
    shop.t.jobs.replay(id)
    assert shop.run(id) == "dead"
    down.clear()
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("succeeded", ["alert", "fallback", "mail"])


@only_logic
def test_a_forced_replay_waits_again_after_a_timeout(shop: Shop) -> None:  # contract: U5, U8
    packed = Signal[None]("packed")

    @shop.job()
    def order(ctx: Context) -> None:
        try:
            ctx.wait_signal("packed", packed, timeout="1m")
        except SignalTimeout:
            ctx.step("alert", shop.note, "alert")
            raise

    id = order.enqueue().id
    assert shop.run(id, 2) == "dead"
    shop.t.jobs.replay(id, force=True)
    order.signal(packed, None, id=id)
    assert (shop.run(id), shop.calls) == ("succeeded", ["alert"])


@only_logic
def test_a_forced_replay_drops_no_compensation_and_resumes_no_undone_saga(shop: Shop) -> None:  # contract: U5, U22
    call = carrier(shop, down := {"ship", "refund"})
    undo = shop.job(max_attempts=1)(call)

    @shop.job(max_attempts=1)
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", undo.prepare("refund"))
        try:
            ctx.step("ship", call, "ship")
        except StepFailed:
            ctx.add_compensation("apology", undo.prepare("apology"))
            raise Dead("no carrier") from None

    id = order.enqueue().id
    assert shop.run(id) == "dead"
    assert "failed_steps" not in shop.t.jobs.explain(id).facts
    shop.t.jobs.replay(shop.t.steps(id)["refund"].job_id, force=True)
    shop.t.drain()
    down.clear()
    shop.t.jobs.replay(id, force=True)
    assert (shop.run(id), shop.calls) == ("dead", ["apology", "refund"])
    with pytest.raises(InvalidState, match="repeats every step"):
        shop.t.jobs.replay(id, force=True)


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


@pytest.mark.sql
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
    why = shop.t.jobs.explain(id)
    assert (why.facts["failed_steps"], why.facts["later_steps"]) == (["charge"], ["reserve"])
    assert "try a plain replay first" in why.clauses[-1]
    if then != "still broken":
        shop.broken.clear()
    replays.append(shop.t.jobs.replay(id))
    assert (shop.run(id), shop.calls[2:]) == (state, calls)
