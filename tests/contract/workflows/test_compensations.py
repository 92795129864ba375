"""A stored compensation runs, or is dropped on purpose, or is reported (U19 to U22)."""

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from rowlock import App, Context, Dead, JobGroup, Retry, Signal
from rowlock.admin.deploy import deployment_problems
from rowlock.errors import ArgumentError, InvalidState, StepFailed
from rowlock.features.steps import cancelling, compensating, continuation, sql
from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State
from rowlock.model.attempts.stop import CancelKind
from rowlock.store.admin.replay import Replay
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.store.jobs.rescue import fail_exhausted, rescue
from rowlock.store.jobs.settle import settle
from rowlock.store.types.leases import SettleResult
from rowlock.worker.attempts.stray_tasks import current
from rowlock.worker.claim import hung_handlers
from rowlock.worker.process.endpoint.backlog import Backlog
from support.databases import Database
from support.live import Live, hang_until_timeout, time_out
from support.races import Blocker
from support.shop import Shop, only_logic, open_shop, plays_operator
from support.stops import is_asked_to_stop
from support.waiting import Signals, wait_until, wait_until_async

paid = Signal[bool]("paid")
shop = pytest.fixture(open_shop)
Middle = Callable[[Context], object]
BEGUN = ["reserve", "charge"]
UNDONE = [*BEGUN, "refund", "release"]
CANCELLED = ("cancelled", "cancelled", "done")
STEP_ERROR = "rowlock.errors.StepError"


def wait(ctx: Context) -> None:
    ctx.wait_signal("middle", paid, timeout="1d")


def raising(error: BaseException) -> Callable[..., None]:
    def function(*_: object) -> None:
        raise error

    return function


class Sagas:
    """Sagas that reserve, charge, and then do something else. `failing` has the compensations that fail."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.t, self.jobs, self.calls = shop, shop.t, shop.t.jobs, shop.calls
        self.failing: set[str] = set()
        self.entered = 0

        @shop.job(max_attempts=3, backoff="1m")
        def undo(what: str) -> None:
            if what in self.failing:
                raise OSError
            shop.note(what)

        self.undo = undo

    def declare(self, middle: Middle = wait, name: str = "order", **options: Any) -> Any:
        prefix = "" if name == "order" else f"{name} "

        @self.shop.job(name=name, **options)
        def order(ctx: Context) -> None:
            self.entered += 1
            for step, undo in (("reserve", "release"), ("charge", "refund")):
                ctx.add_compensation(undo, self.undo.prepare(prefix + undo))
                ctx.step(step, self.shop.note, prefix + step)
            middle(ctx)

        return order

    def begin(self, middle: Middle = wait, **options: Any) -> int:
        id = self.declare(middle, **options).enqueue().id
        self.t.drain()
        return id

    def end(self, id: int, rounds: int = 1) -> tuple[Any, ...]:
        self.shop.run(id, rounds)
        job = self.jobs.get(id)
        return job.state, job.category, job.compensation

    def stuck(self) -> tuple[int, int]:
        """Return a cancelled saga whose refund is dead, and the refund's job."""
        self.failing.add("refund")
        self.jobs.cancel(id := self.begin())
        assert self.end(id, 4) == ("dead", "cancelled", "running")
        return id, self.jobs.list(job="undo").items[0].id

    def reported(self) -> dict[str, int]:
        return {each.kind: each.count for each in self.t.app.status().problems if each.needs_attention}

    def crash(self, id: int) -> None:
        """Leave the job as a worker does that dies in its last attempt."""
        self.shop.execute(
            f"UPDATE rowlock_job SET state = 'running', attempt = max_attempts, token = 'gone',"
            f" lease_expires_at = '2001-01-01 00:00:00.000000' WHERE id = {id}"
        )


@pytest.fixture
def sagas(shop: Shop) -> Sagas:
    return Sagas(shop)


# --- endings that compensate ----------------------------------------------------------------------------------------


@pytest.mark.core
@pytest.mark.parametrize("how", ["id", "filter", "transaction", "autocommit"])
def test_a_cancel_compensates_newest_first_without_the_handler(sagas: Sagas, how: str) -> None:  # contract: U20, O4
    order = sagas.declare(lock="stock").using(key="k")
    sagas.shop.run(id := order.enqueue().id)
    if how == "id":
        assert sagas.jobs.cancel(id) == "pending"
    elif how == "filter":
        assert sagas.jobs.cancel(job="order").count == 1
    else:
        level = {"isolation_level": "AUTOCOMMIT"} if how == "autocommit" else {}
        with sagas.shop.engine.connect().execution_options(**level) as conn, conn.begin():
            sagas.jobs.cancel(id, connection=conn)
    assert contextvars.Context().run(order.enqueue).id == id  # somebody else's enqueue
    assert (sagas.end(id), sagas.calls, sagas.entered) == (CANCELLED, UNDONE, 1)
    assert [(each.name, each.kind, each.status) for each in sagas.t.app.steps.get(id).steps] == [
        ("release", "compensation", "done"),
        ("reserve", "step", "done"),
        ("refund", "compensation", "done"),
        ("charge", "step", "done"),
        ("middle", "signal", "cancelled"),
    ]
    assert [sagas.t.app.steps.get(job.id).parents for job in sagas.jobs.list(job="undo").items] == [(id,)] * 2


@dataclass(frozen=True)
class Declined(Exception):
    code: int


def give_up(ctx: Context) -> None:
    try:
        ctx.step("ship", raising(OSError()))
    except StepFailed:
        raise Dead("no carrier") from None


def fail_later(error: Exception) -> Middle:
    def middle(ctx: Context) -> None:
        try:
            ctx.step("ship", raising(error))
        except StepFailed:
            ctx.sleep("rest", 1)
            raise

    return middle


ENDINGS: dict[str, tuple[Middle, str]] = {
    "failed step": (lambda ctx: ctx.step("ship", raising(OSError())), "failed"),
    "frozen exception": (lambda ctx: ctx.step("ship", raising(Declined(1))), "failed"),
    "frozen exception in a transaction": (lambda ctx: ctx.transaction("ship", raising(Declined(1))), "failed"),
    "Retry in a step": (lambda ctx: ctx.step("ship", raising(Retry())), "attempts_exhausted"),
    "Dead in a step": (lambda ctx: ctx.step("ship", raising(Dead("no"))), "rejected"),
    "Dead": (raising(Dead("no")), "rejected"),
    "exit": (lambda ctx: ctx.step("ship", sys.exit), "failed"),
    "timeout": (
        lambda ctx: (time_out(), wait_until(lambda: is_asked_to_stop(ctx)), ctx.step("ship", list)),
        "timed_out",
    ),
    "no signal": (lambda ctx: ctx.wait_signal("middle", paid, timeout=1), "rejected"),
    "caught failure": (give_up, "rejected"),
    "saved decision": (fail_later(Dead("no")), "rejected"),
    "saved failure": (fail_later(OSError()), "failed"),
    "Dead in a group": (raising(ExceptionGroup("", [Dead("no")])), "rejected"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_only_a_decision_compensates(sagas: Sagas, ending: str) -> None:  # contract: U20, U21
    middle, category = ENDINGS[ending]
    dead: list[Any] = []
    sagas.t.app.on("dead")(lambda event: dead.append(event.id))
    id = sagas.begin(middle)
    compensation, calls = ("done", UNDONE) if category == "rejected" else ("outstanding", BEGUN)
    assert (sagas.end(id, 3), sagas.calls, dead) == (("dead", category, compensation), calls, [id])
    assert ("outstanding_compensation" in sagas.reported()) == (calls == BEGUN)


def test_a_compensated_saga_needs_nobody_and_hides_no_failure(sagas: Sagas) -> None:  # contract: U20
    sagas.shop.broken.add(1)
    sagas.end(sagas.begin(lambda ctx: ctx.child("middle", sagas.shop.day.prepare(1))), 2)
    assert (sagas.calls, sagas.reported()) == (UNDONE, {})
    assert ("dead", 2) in {(each.kind, each.count) for each in sagas.t.app.status().problems}
    sagas.end(sagas.shop.day.enqueue(1).id)
    assert sagas.reported() == {"dead": 1}


@only_logic
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("ending", ["failed step", "timeout", "Dead", "no signal", "cancel"])
@plays_operator
def test_a_childs_failure_is_a_decision_only_if_it_ended_by_one(sagas: Sagas, ending: str, depth: int) -> None:
    # contract: U20, U21
    end, category = ENDINGS.get(ending, (lambda ctx: (sagas.jobs.cancel(ctx.id), wait(ctx)), "rejected"))

    @sagas.shop.job(max_attempts=1)
    def child(ctx: Context, level: int) -> None:
        ctx.child("next", child.prepare(level - 1)) if level else end(ctx)

    id = sagas.begin(lambda ctx: ctx.child("middle", child.prepare(depth)))
    assert (sagas.end(id)[0], sagas.calls) == ("dead", UNDONE if category == "rejected" else BEGUN)


@pytest.mark.core
@pytest.mark.parametrize("how", ["lease", "cancel", "no attempts"])
def test_a_job_whose_worker_died_compensates_only_after_a_cancel(sagas: Sagas, how: str) -> None:  # contract: U20
    sagas.crash(id := sagas.begin())
    db = sagas.t._test_databases["default"]
    if how == "cancel":
        assert sagas.jobs.cancel(id) == "running"
    elif how == "no attempts":
        sagas.shop.execute("UPDATE rowlock_job SET state = 'pending'")
    db.run({"lease": rescue, "cancel": apply_cancels, "no attempts": fail_exhausted}[how])
    if how != "cancel":
        assert (sagas.end(id), sagas.calls) == (("dead", "attempts_exhausted", "outstanding"), BEGUN)
        sagas.jobs.cancel(id)
    assert (sagas.jobs.get(id).state, sagas.jobs.get(id).compensation) == ("pending", "running")
    assert (sagas.end(id), sagas.calls, sagas.entered) == (CANCELLED, UNDONE, 1)


@pytest.mark.parametrize("then", ["step", "return", "return unaware", "error"])
def test_a_running_job_compensates_whatever_it_does_after_its_cancel(sagas: Sagas, then: str) -> None:
    # contract: U20, O4
    def middle(ctx: Context) -> None:
        assert sagas.jobs.cancel(ctx.id) == "running"
        if then != "return unaware":
            sagas.t.advance(1)
        if then == "step":
            ctx.step("ship", sagas.shop.note, "ship")
        elif then == "error":
            raise KeyError

    assert (sagas.end(sagas.begin(middle)), sagas.calls) == (CANCELLED, UNDONE)


@only_logic
def test_a_return_before_the_first_step_of_a_cancelled_attempt_drops_nothing(sagas: Sagas) -> None:  # contract: U20
    @sagas.shop.job()
    def order(ctx: Context) -> None:
        if sagas.calls:
            sagas.jobs.cancel(ctx.id)
            sagas.t.advance(1)
            return
        ctx.add_compensation("refund", sagas.undo.prepare("refund"))
        ctx.step("charge", sagas.shop.note, "charge")
        ctx.sleep("rest", 1)

    assert (sagas.end(order.enqueue().id, 2), sagas.calls) == (CANCELLED, ["charge", "refund"])


@only_logic
def test_a_cancel_does_not_stop_at_a_compensation(sagas: Sagas) -> None:  # contract: U20
    def charge(id: int) -> str:
        sagas.jobs.cancel(id)
        sagas.t.advance(1)
        return "ch_1"

    @sagas.shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", sagas.undo.prepare(ctx.step("charge", charge, ctx.id)))
        ctx.step("ship", sagas.shop.note, "ship")

    assert (sagas.end(order.enqueue().id), sagas.calls) == (CANCELLED, ["ch_1"])


def test_a_repeated_settlement_defers_the_end_once(sagas: Sagas) -> None:  # contract: U20, L1
    sagas.crash(id := sagas.begin())
    sagas.shop.execute("UPDATE rowlock_job SET lease_expires_at = '2999-01-01 00:00:00.000000'")
    cancelled = Settlement(id, "gone", State.CANCELLED, "cancelled", category=ErrorCategory.CANCELLED)
    results = [sagas.t._test_databases["default"].run(settle, [cancelled], repeated=each) for each in (False, True)]
    assert (results, sagas.end(id), sagas.calls) == ([[SettleResult.COMPENSATING]] * 2, CANCELLED, UNDONE)


@only_logic
def test_parallel_branches_add_compensations_beside_each_others_steps(sagas: Sagas) -> None:  # contract: U19
    @sagas.shop.job()
    async def trip(ctx: Context) -> None:
        both = asyncio.Barrier(2)

        async def book(part: str) -> None:
            await ctx.aadd_compensation(part, sagas.undo.prepare(part))
            await ctx.astep(part, both.wait)

        await asyncio.gather(book("flight"), book("hotel"))
        await ctx.aadd_compensation("car", sagas.undo.prepare("car"))
        await ctx.adrop_compensation("car")
        raise Dead("no")

    assert (sagas.end(trip.enqueue().id), sorted(sagas.calls)) == (("dead", "rejected", "done"), ["flight", "hotel"])


@only_logic
@pytest.mark.main("sqlite")
@pytest.mark.parametrize("why", ["timeout", "cancel", "never ends", "child"])
async def test_no_compensation_starts_beside_the_old_handler(
    app_factory: Callable[..., App], database: Database, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U20, U21, R3
    live, signals, calls = Live(app_factory, database, lease_ms=60_000), Signals(), list[str]()
    attempts: list[Any] = []
    live.app.on_failure(lambda *_: signals["overran"].set())
    if why == "never ends":
        monkeypatch.setattr(hung_handlers, "MAX_TIMEOUTS", 0)

    def stuck() -> None:
        attempts.append(current.get())
        time_out()
        signals["end"].wait(60)
        calls.append("stuck")
        raise OSError

    @live.jobs.job(name="release", max_attempts=1, timeout=60)
    def release() -> None:
        calls.append("release")

    child = live.jobs.job(name="child", max_attempts=1, timeout=60, overrun=0.05)(stuck)

    @live.jobs.job(name="order", max_attempts=1, timeout=60, overrun=0.05)
    def order(ctx: Context) -> None:
        ctx.add_compensation("release", release.prepare())
        ctx.child("stuck", child.prepare()) if why == "child" else ctx.step("stuck", stuck)

    async with live.worker():
        job = order.enqueue()
        await signals["overran"].wait_async()
        if why == "cancel":
            await live.app.jobs.acancel(job.id)
            await wait_until_async(lambda: attempts[0].stop.cancelled)
        if why == "never ends":
            await wait_until_async(lambda: live.row(job).state == "dead")
            assert (live.row(job).compensation, calls) == ("outstanding", [])
            with pytest.raises(InvalidState):
                await live.app.jobs.acancel(job.id)
            assert (await live.app.jobs.acancel(state="dead")).refused == 1
        else:
            assert not attempts[0].closed
        signals["end"].set()
        await wait_until_async(lambda: calls)
    await live.app.jobs.acancel(job.id)
    async with live.worker():
        await wait_until_async(lambda: live.row(job).compensation == "done")
    assert calls == ["stuck", "release"]


@only_logic
@pytest.mark.parametrize("how", ["to_thread", "pool"])
def test_a_step_on_another_thread_ends_before_its_compensation(sagas: Sagas, how: str) -> None:  # contract: U20, U6
    begun, compensated = threading.Event(), threading.Event()

    def charge() -> None:
        begun.set()
        if how == "to_thread":
            sagas.jobs.cancel(id)
            sagas.t.advance(1)
        compensated.wait(0.3)  # it is set at once if the worker doesn't wait for this thread
        sagas.calls.append("charge")

    @sagas.shop.job()
    def refund() -> None:
        sagas.calls.append("refund")
        compensated.set()

    async def to_thread(ctx: Context) -> None:
        await ctx.aadd_compensation("refund", refund.prepare())
        await ctx.astep("charge", asyncio.to_thread, charge)

    def pool(ctx: Context) -> None:
        ctx.add_compensation("refund", refund.prepare())
        threading.Thread(target=ctx.step, args=("charge", charge)).start()
        begun.wait(20)
        raise Dead("no")

    id = sagas.shop.job()(pool if how == "pool" else to_thread).enqueue().id
    assert (sagas.end(id)[2], sagas.calls) == ("done", ["charge", "refund"])


@pytest.mark.core
@pytest.mark.parametrize("depth", [2, 1, 0])
@pytest.mark.parametrize("how", ["step ends", "times out", "forced"])
@pytest.mark.rest
async def test_only_a_timeout_or_force_interrupts_a_cancelled_saga(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture, depth: int, how: str
) -> None:  # contract: U20
    live, signals, calls = Live(app_factory, database), Signals(), list[str]()

    async def charge(ctx: Context) -> None:
        signals["begun"].set()
        await wait_until_async(lambda: is_asked_to_stop(ctx))
        signals["cancelled"].set()
        await (hang_until_timeout() if how == "times out" else signals["end"].wait_async())
        calls.append("charge")

    @live.jobs.job(name="refund", max_attempts=1, timeout=60)
    def refund() -> None:
        calls.append("refund")

    @live.jobs.job(name="order", max_attempts=1, timeout=60)
    async def order(ctx: Context, level: int) -> None:
        if level == 0:
            await ctx.aadd_compensation("refund", refund.prepare())
        await (ctx.astep("charge", charge, ctx) if level == depth else ctx.achild("next", order.prepare(level + 1)))
        await ctx.astep("ship", calls.append, "ship")

    async def force(id: int) -> bool:
        try:
            await live.app.jobs.acancel(id, force=True)
        except InvalidState:  # O4: it is refused while the worker has locked the saga's row
            return False
        return True

    async with live.worker():
        job = order.enqueue(0)
        await signals["begun"].wait_async()
        await live.app.jobs.acancel(job.id)
        await signals["cancelled"].wait_async()
        if how == "forced":
            await wait_until_async(lambda: force(job.id))
        else:
            signals["end"].set()
        await wait_until_async(lambda: {each.state for each in live.app.jobs.list(job="order").items} == {"cancelled"})
    assert calls == {"step ends": ["charge", "refund"], "times out": ["refund"], "forced": []}[how]
    assert any("had to be interrupted" in each.message for each in caplog.records) == (how == "times out")


# --- dropping -------------------------------------------------------------------------------------------------------


def test_a_success_drops_all_also_after_a_caught_failure(sagas: Sagas) -> None:  # contract: U19
    def middle(ctx: Context) -> None:
        with suppress(StepFailed):
            ctx.step("ship", raising(Dead("no")))

    id = sagas.begin(middle)
    assert (sagas.end(id), sagas.calls, sagas.t.steps(id)["refund"].status) == (
        ("succeeded", None, None),
        BEGUN,
        "dropped",
    )


@pytest.mark.parametrize("dropped", [["refund"], ["release"], ["refund", "release"]])
def test_a_dropped_compensation_never_runs(sagas: Sagas, dropped: list[str]) -> None:  # contract: U19
    def middle(ctx: Context) -> None:
        for name in dropped:
            ctx.drop_compensation(name)
        ctx.sleep("rest", 1)
        wait(ctx)

    sagas.shop.run(id := sagas.begin(middle))
    assert sagas.jobs.cancel(id) == ("cancelled" if dropped[1:] else "pending")
    assert (sagas.end(id)[0], sagas.calls) == ("cancelled", [each for each in UNDONE if each not in dropped])


def test_dropping_the_last_compensation_ends_only_that_saga(sagas: Sagas) -> None:  # contract: U19
    @sagas.shop.job()
    def order(ctx: Context, drops: bool) -> None:
        ctx.add_compensation("refund", sagas.undo.prepare("refund"))
        if drops:
            ctx.drop_compensation("refund")
        wait(ctx)

    ids = [order.enqueue(drops).id for drops in (False, True, False)]
    sagas.t.drain()
    assert [sagas.jobs.get(id).compensation for id in ids] == ["outstanding", None, "outstanding"]


@only_logic
@pytest.mark.parametrize("misuse", ["twice", "unknown drop", "no call", "expires", "debounce", "own key"])
def test_a_misuse_is_a_step_error_before_the_next_step(sagas: Sagas, misuse: str) -> None:  # contract: U19
    def middle(ctx: Context) -> None:
        if misuse == "unknown drop":
            ctx.drop_compensation("other")
        calls: dict[str, Any] = {
            "no call": sagas.undo,
            "expires": sagas.undo.using(expires="1d").prepare("x"),
            "debounce": sagas.undo.using(key="k", debounce=1).prepare("x"),
            "own key": order.using(key="k").prepare(),
        }
        ctx.add_compensation("refund" if misuse == "twice" else "x", calls.get(misuse, sagas.undo.prepare("x")))
        sagas.calls.append("went on")

    order = sagas.declare(middle)
    id = order.using(key="k").enqueue().id
    assert (sagas.end(id), sagas.calls) == (("dead", "failed", "outstanding"), BEGUN)
    assert sagas.jobs.get(id).error_class == STEP_ERROR


@pytest.mark.parametrize("later", ["same", "other", "drop", "replace"])
def test_compensations_outlast_continue_as_new(sagas: Sagas, later: str) -> None:  # contract: U19, U16
    @sagas.shop.job()
    def rental(ctx: Context) -> None:
        is_later = ctx.run_number == 3
        if is_later and later == "replace":
            ctx.drop_compensation("deposit")
        changed = is_later and later in {"other", "replace"}
        ctx.add_compensation("deposit", sagas.undo.prepare("new deposit" if changed else "deposit"))
        if is_later and later == "drop":
            ctx.drop_compensation("deposit")
        ctx.add_compensation(f"month {ctx.run_number}", sagas.undo.prepare(f"month {ctx.run_number}"))
        ctx.sleep("rest", 1)
        if is_later:
            wait(ctx)
        ctx.continue_as_new()

    sagas.shop.run(id := rental.enqueue().id, 5)
    assert sagas.jobs.get(id).error_class == (STEP_ERROR if later == "other" else None)
    sagas.jobs.cancel(id)
    expected = {
        "same": ["month 3", "month 2", "month 1", "deposit"],
        "other": ["month 2", "month 1", "deposit"],
        "drop": ["month 3", "month 2", "month 1"],
        "replace": ["month 3", "new deposit", "month 2", "month 1"],
    }
    assert (sagas.end(id), sagas.calls) == (CANCELLED, expected[later])


# --- the point of no return -----------------------------------------------------------------------------------------


@pytest.mark.core
def test_the_point_stops_for_a_cancel_that_the_worker_has_not_seen(sagas: Sagas) -> None:  # contract: U25
    id = sagas.begin(lambda ctx: (sagas.jobs.cancel(ctx.id), ctx.point_of_no_return(), sagas.shop.note("ship")))
    assert (sagas.end(id), sagas.calls) == (CANCELLED, UNDONE)


@pytest.mark.parametrize("ending", ["failed step", "Dead", "no signal", "timeout"])
def test_after_the_point_every_failure_waits_for_a_person(sagas: Sagas, ending: str) -> None:  # contract: U25
    def middle(ctx: Context) -> None:
        ctx.point_of_no_return()
        ctx.drop_compensation("refund")
        ctx.point_of_no_return()
        ENDINGS[ending][0](ctx)

    order = sagas.declare(middle).using(key="k")
    id = order.enqueue().id
    assert sagas.end(id, 3)[::2] == ("dead", "past_point")
    assert (order.enqueue().id, sagas.reported()["outstanding_compensation"]) == (id, 1)
    for refused in (sagas.jobs.cancel, sagas.jobs.purge):
        with pytest.raises(InvalidState):
            refused(id)
    assert sagas.jobs.cancel(job="order", key="k").refused == 1
    sagas.jobs.cancel(id, force=True)
    assert (sagas.end(id)[0], sagas.calls) == ("cancelled", BEGUN)


@pytest.mark.parametrize("then", ["return", "seen", "wait", "continue"])
@plays_operator
def test_a_cancel_that_loses_the_race_is_discarded(
    sagas: Sagas, then: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:  # contract: U25
    def middle(ctx: Context) -> None:
        if is_first := sagas.entered == 1:
            sagas.jobs.cancel(ctx.id)
        with monkeypatch.context() as patch:  # as if the request were committed just after this read
            patch.setattr(sql, "cancel_requested", lambda *_: set())
            ctx.point_of_no_return()
        if then == "seen" and is_first:
            current.get().cancel(CancelKind.IN_SAGA)
        if then == "wait":
            ctx.sleep("rest", 1)
        ctx.step("ship", sagas.shop.note, "ship")
        if then == "continue" and is_first:
            ctx.continue_as_new()

    assert (sagas.end(sagas.begin(middle))[0], sagas.calls) == (
        "succeeded",
        [*BEGUN, "ship"] * (1 + (then == "continue")),
    )
    assert "point of no return" in caplog.text


def test_the_point_ends_with_its_run(sagas: Sagas) -> None:  # contract: U25, U16
    def middle(ctx: Context) -> None:
        if ctx.run_number == 2:
            ctx.point_of_no_return()
            ctx.sleep("rest", 1)
        wait(ctx) if ctx.run_number == 3 else ctx.continue_as_new()

    sagas.shop.run(id := sagas.begin(middle))
    sagas.jobs.cancel(id)
    assert (sagas.end(id), sagas.calls) == (CANCELLED, BEGUN * 2 + UNDONE)


def test_a_point_in_a_child_or_before_a_compensation_is_a_step_error(sagas: Sagas) -> None:  # contract: U25
    inner = sagas.declare(Context.point_of_no_return, name="inner")
    sagas.begin(lambda ctx: ctx.child("middle", inner.prepare()))
    sagas.begin(lambda ctx: (ctx.point_of_no_return(), ctx.add_compensation("x", sagas.undo.prepare("x"))), name="late")
    dead = {job.job: job.compensation for job in sagas.jobs.list(error_class=STEP_ERROR).items}
    assert dead == {"inner": "outstanding", "late": "past_point"}


# --- endings that wait for a person ---------------------------------------------------------------------------------


@pytest.mark.parametrize("then", ["cancel", "bulk", "replay"])
@pytest.mark.parametrize("why", ["own error", "in a step", "outside retry_on", "step error", "blocked"])
def test_a_bad_deploy_waits_for_a_person_and_is_reported(sagas: Sagas, why: str, then: str) -> None:  # contract: U21
    def middle(ctx: Context) -> None:
        ctx.sleep("rest", 1)
        if why == "own error" and is_broken:
            raise KeyError
        if is_broken:
            ctx.step("ship", object if why == "step error" else raising(NameError()))

    is_broken = True
    id = sagas.begin(middle, retry_on=(OSError if why == "outside retry_on" else Exception,))
    if why == "blocked":
        sagas.shop.execute("UPDATE rowlock_job SET payload = '['")
    assert (sagas.end(id, 3)[::2], sagas.calls) == (("blocked" if why == "blocked" else "dead", "outstanding"), BEGUN)
    assert sagas.reported()["outstanding_compensation"] == 1
    assert sagas.jobs.explain(id).facts["outstanding"] == ["refund", "release"]
    if then == "replay":
        is_broken = False
        sagas.shop.execute("UPDATE rowlock_job SET payload = '{}'")
        sagas.jobs.replay(id)
        assert (sagas.end(id)[0], sagas.calls) == ("succeeded", BEGUN)
        return
    if then == "bulk":
        assert sagas.jobs.cancel(job="order").count == 0
        assert sagas.jobs.cancel(job="order", state=sagas.jobs.get(id).state).ids == (id,)
    else:
        assert sagas.jobs.cancel(id) == "pending"
    assert (sagas.end(id), sagas.calls, sagas.reported()) == (CANCELLED, UNDONE, {})


@pytest.mark.core
@pytest.mark.parametrize("pause", [lambda ctx: ctx.sleep("rest", 1), raising(OSError())], ids=["wait", "retry"])
def test_an_early_return_drops_no_compensation(sagas: Sagas, pause: Middle) -> None:  # contract: U12
    @sagas.shop.job()
    def order(ctx: Context) -> None:
        if "charge" in sagas.calls:
            return
        ctx.add_compensation("refund", sagas.undo.prepare("refund"))
        ctx.step("charge", sagas.shop.note, "charge")
        pause(ctx)

    assert sagas.end(id := order.enqueue().id, 2) == ("dead", "failed", "outstanding")
    assert (sagas.jobs.get(id).error_class, sagas.reported()["outstanding_compensation"]) == (STEP_ERROR, 1)


@only_logic
def test_a_metric_counts_the_jobs_that_wait_for_a_person(sagas: Sagas) -> None:  # contract: U21
    sagas.begin(raising(KeyError()), max_attempts=1)
    sagas.begin(name="asleep")
    [metric] = [each for each in Backlog(sagas.t.app).read() if each.name == "rowlock_uncompensated_jobs"]
    assert [sample.value for sample in metric.samples] == [1]


@pytest.mark.parametrize("then", ["cancel", "signal"])
def test_a_key_reaches_a_job_that_waits_for_a_person(sagas: Sagas, then: str) -> None:  # contract: U21
    def middle(ctx: Context) -> None:
        if sagas.entered == 1:
            raise KeyError
        wait(ctx)

    order = sagas.declare(middle, max_attempts=1).using(key="k")
    sagas.shop.run(id := order.enqueue().id)
    if then == "cancel":
        assert [sagas.jobs.cancel(job=job, key="k", dry_run=True).ids for job in ("other", "order")] == [(), (id,)]
        sagas.jobs.cancel(job="order", key="k")
    else:
        assert order.signal(paid, True) == id
        sagas.jobs.replay(id)
    assert (sagas.end(id)[0], sagas.calls) == (("cancelled", UNDONE) if then == "cancel" else ("succeeded", BEGUN))


@only_logic
def test_a_deploy_check_names_a_stored_call_that_no_longer_fits(sagas: Sagas, app_factory: Callable[..., App]) -> None:
    # contract: U19
    sagas.begin()
    jobs = JobGroup()

    @jobs.job(name="order", max_attempts=1, timeout=1)
    def order() -> None: ...

    @jobs.job(name="undo", max_attempts=1, timeout=1)
    def undo(what: str, amount: int) -> None: ...

    app = app_factory(jobs)
    assert deployment_problems(sagas.t.app, sagas.t._test_databases["default"]) == []
    assert ["'undo'" in each for each in deployment_problems(app, app.databases["default"])] == [True]


# --- while it compensates -------------------------------------------------------------------------------------------


def test_nothing_interrupts_a_compensation_that_needs_many_tries(sagas: Sagas) -> None:  # contract: U20, U22
    sagas.failing.add("refund")
    order = sagas.declare(lock="stock")
    sagas.shop.run(id := order.enqueue().id)
    for _ in range(2):
        assert sagas.jobs.cancel(id) == "pending"
        sagas.t.drain()
    [refund] = sagas.jobs.list(job="undo").items
    assert (sagas.jobs.get(id).waits_for, sagas.jobs.cancel(state="pending").count) == ("compensation 'refund'", 0)
    assert [job.id for job in sagas.jobs.list(state="waiting").items] == [id]
    for refused in (
        lambda: sagas.jobs.cancel(refund.id),
        lambda: sagas.jobs.run_now(id),
        lambda: sagas.jobs.update(id, delay=0),
    ):
        with pytest.raises(InvalidState):
            refused()
    sagas.t._test_databases["default"].run(sql.send, id, "paid", "true", None)  # a signal that commits late
    other = sagas.shop.day.using(lock="stock").enqueue(1).id
    sagas.t.drain()
    assert (sagas.jobs.get(other).state, sagas.calls.pop()) == ("succeeded", 1)
    sagas.failing.clear()
    assert (sagas.end(id), sagas.calls, sagas.entered) == (CANCELLED, UNDONE, 1)
    assert sagas.jobs.cancel(id) == "cancelled"


@pytest.mark.sql
@pytest.mark.parametrize("first", ["saga", "refund", "both"])
def test_a_dead_compensation_holds_up_the_older_ones_until_a_replay(sagas: Sagas, first: str) -> None:
    # contract: U20, U22
    id, refund = sagas.stuck()
    assert (sagas.calls, sagas.reported()["outstanding_compensation"], sagas.jobs.cancel(id)) == (BEGUN, 1, "dead")
    assert (sagas.jobs.explain(refund).facts["compensates"], sagas.jobs.get(id).run_at <= sagas.t.now) == (id, True)
    assert f"job {refund}" in sagas.jobs.explain(id).sentence
    sagas.failing.clear()
    if first == "both":
        assert sagas.jobs.replay(state="dead").count == 2
    else:
        if first == "refund":
            sagas.jobs.replay(refund)
            sagas.t.drain()
        sagas.jobs.replay(id)
    assert (sagas.end(id), sagas.calls, sagas.entered) == (CANCELLED, UNDONE, 1)
    assert (sagas.jobs.get(refund).state, len(sagas.jobs.list(job="undo").items)) == ("succeeded", 2)


@pytest.mark.sql
def test_only_force_drops_an_outstanding_compensation(sagas: Sagas) -> None:  # contract: U22
    id, refund = sagas.stuck()
    for refused in (
        lambda: sagas.jobs.purge(id),
        lambda: sagas.jobs.purge(refund),
        lambda: sagas.jobs.replay(id, restart=True),
    ):
        with pytest.raises(InvalidState):
            refused()
    with pytest.raises(ArgumentError):
        sagas.jobs.replay(id, runnable=True, force=True)
    assert [sagas.jobs.purge(state="dead").count, sagas.jobs.replay(job="order", restart=True).count] == [0, 0]
    sagas.t.advance(days=400)
    sagas.t.sweep()
    sagas.jobs.purge(refund, force=True)
    sagas.jobs.replay(id)
    assert (sagas.end(id), sagas.calls) == (CANCELLED, [*BEGUN, "release"])
    assert sagas.t.steps(id)["refund"].status == "dropped"
    assert [each.detail.get("force") for each in sagas.t.app.audit.list().items if each.action == "purge"] == [True]


@pytest.mark.parametrize("state", ["waiting", "running", "compensating", "dead"])
@plays_operator
def test_a_forced_cancel_drops_the_rest(sagas: Sagas, state: str) -> None:  # contract: U22
    def middle(ctx: Context) -> None:
        if state == "running":
            assert sagas.jobs.cancel(ctx.id, force=True) == "running"
        wait(ctx)

    id = sagas.stuck()[0] if state == "dead" else sagas.begin(middle)
    if state == "compensating":
        sagas.jobs.cancel(id)
    assert sagas.jobs.cancel(id, force=True) == "cancelled"
    assert (sagas.end(id), sagas.calls) == (("cancelled", "cancelled", "dropped"), BEGUN)
    with pytest.raises(InvalidState):
        sagas.jobs.replay(id)


@pytest.mark.sql
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U22: SQLite has no row locks")
@pytest.mark.parametrize(("what", "after"), [("saga", []), ("compensating saga", []), ("compensation", ["release"])])
def test_a_forced_cancel_is_refused_while_it_can_not_drop_the_compensations(
    sagas: Sagas, database: Database, what: str, after: list[str]
) -> None:  # contract: U22
    saga = target = sagas.begin()
    if what != "saga":
        sagas.failing.add("refund")
        sagas.jobs.cancel(saga)
        sagas.t.drain()
        sagas.failing.clear()
    if what == "compensation":
        target = sagas.jobs.list(job="undo").items[0].id
    with Blocker(database) as other:
        other.lock_row("rowlock_job", id=target)
        with pytest.raises(InvalidState):
            sagas.jobs.cancel(target, force=True)
        result = sagas.jobs.cancel(ids=[target], force=True)
        assert (result.count, result.refused) == (0, 1)
    assert sagas.jobs.cancel(target, force=True) == "cancelled"
    assert (sagas.end(saga)[0], sagas.calls) == ("cancelled", BEGUN + after)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U22: SQLite has no row locks")
def test_a_forced_cancel_counts_a_dead_saga_that_it_can_not_lock(sagas: Sagas, database: Database) -> None:
    # contract: U22
    id = sagas.stuck()[0]
    with Blocker(database) as other:
        other.lock_row("rowlock_job", id=id)
        result = sagas.jobs.cancel(state="dead", force=True)
        assert (result.count, result.refused) == (0, 1)
    assert sagas.jobs.cancel(state="dead", force=True).ids == (id,)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O4: SQLite has no row locks")
def test_a_forced_cancel_of_a_plain_job_needs_no_lock(sagas: Sagas, database: Database) -> None:  # contract: O4
    id = sagas.undo.enqueue("not a compensation").id
    with Blocker(database) as other:
        other.lock_row("rowlock_job", id=id)
        assert sagas.jobs.cancel(id, force=True) == "running"
    assert (sagas.end(id)[0], sagas.calls) == ("cancelled", [])


@pytest.mark.sql
def test_a_forced_cancel_also_stops_the_compensation_that_has_begun(sagas: Sagas) -> None:  # contract: U22
    sagas.failing.add("refund")
    sagas.jobs.cancel(id := sagas.begin())
    sagas.t.drain()
    sagas.jobs.cancel(id, force=True)
    sagas.failing.clear()
    sagas.jobs.replay(id, restart=True)
    assert (sagas.end(id)[0], sagas.calls) == ("pending", BEGUN * 2)


def test_a_restart_on_an_autocommit_connection_is_one_transaction(
    sagas: Sagas, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U22
    sagas.jobs.cancel(id := sagas.begin())
    sagas.t.drain()
    monkeypatch.setattr(continuation, "restart", raising(KeyError()))
    with sagas.shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn, pytest.raises(KeyError):
        sagas.jobs.replay(id, restart=True, connection=conn)
    assert sagas.end(id) == CANCELLED


@only_logic
def test_an_earlier_runs_compensation_is_no_duplicate(sagas: Sagas) -> None:  # contract: U19
    @sagas.shop.job(dedupe_for="1d")
    def refund() -> None:
        sagas.calls.append("refund")

    @sagas.shop.job()
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", refund.using(key="k").prepare())
        raise Dead("no")

    sagas.shop.run(id := order.enqueue().id)
    sagas.jobs.replay(id, restart=True)
    assert (sagas.end(id)[2], sagas.calls) == ("done", ["refund"] * 2)


@only_logic
def test_a_replay_starts_a_compensation_anew_that_has_undone_its_own_work(sagas: Sagas) -> None:  # contract: U20
    inner = sagas.declare(lambda ctx: ctx.child("middle", sagas.shop.day.prepare(1)), name="inner")
    sagas.shop.broken = {1}

    @sagas.shop.job()
    def outer(ctx: Context) -> None:
        ctx.add_compensation("inner", inner.prepare())
        raise Dead("no")

    id = outer.enqueue().id
    assert sagas.end(id)[2] == "running"
    sagas.shop.broken = set()
    sagas.jobs.replay(id)
    assert (sagas.end(id)[2], sagas.calls) == ("done", [*INNER, *INNER_UNDONE, *INNER, 1])


def test_a_blocked_compensation_is_reported_like_a_dead_one(sagas: Sagas) -> None:  # contract: U20, U21
    sagas.failing.add("refund")
    sagas.jobs.cancel(id := sagas.begin())
    sagas.t.drain()
    sagas.shop.execute("UPDATE rowlock_job SET state = 'blocked', finished_at = run_at WHERE job = 'undo'")
    assert (sagas.end(id), sagas.reported()["outstanding_compensation"]) == (("dead", "cancelled", "running"), 1)
    sagas.failing.clear()
    sagas.jobs.replay(id)
    assert (sagas.end(id), sagas.calls) == (CANCELLED, UNDONE)


@only_logic
def test_a_forced_cancel_of_a_compensation_lets_the_older_ones_run(sagas: Sagas) -> None:  # contract: U22
    sagas.failing.add("refund")
    sagas.jobs.cancel(id := sagas.begin())
    sagas.t.drain()
    assert sagas.jobs.cancel(job="undo", force=True).count == 1
    assert (sagas.end(id), sagas.calls) == (CANCELLED, [*BEGUN, "release"])


@only_logic
@pytest.mark.parametrize(
    "damage", ["DELETE FROM rowlock_job WHERE job = 'undo'", "UPDATE rowlock_step SET value = '1'"]
)
def test_a_compensation_that_is_lost_by_hand_is_reported(sagas: Sagas, damage: str) -> None:  # contract: U21
    sagas.failing.add("refund")
    sagas.jobs.cancel(id := sagas.begin())
    sagas.t.drain()
    sagas.shop.execute(damage)
    assert (sagas.end(id, 4), sagas.reported()["outstanding_compensation"]) == (("dead", "cancelled", "running"), 1)


def test_after_compensating_only_a_restart_runs_the_handler_as_a_new_run(sagas: Sagas) -> None:  # contract: U22
    runs: list[int] = []
    sagas.jobs.cancel(id := sagas.begin(lambda ctx: (runs.append(ctx.run_number), wait(ctx))))
    sagas.t.drain()
    with pytest.raises(InvalidState):
        sagas.jobs.replay(id)
    assert sagas.jobs.replay(state="cancelled").count == 0
    sagas.jobs.replay(id, restart=True)
    sagas.t.drain()
    assert (sagas.calls, runs, sagas.jobs.get(id).compensation) == ([*UNDONE, *BEGUN], [1, 2], "outstanding")


# --- children -------------------------------------------------------------------------------------------------------

INNER = ["inner reserve", "inner charge"]
INNER_UNDONE = ["inner refund", "inner release"]


@pytest.mark.core
@pytest.mark.parametrize("between", [False, True])
def test_descendants_compensate_before_their_ancestor(sagas: Sagas, between: bool) -> None:  # contract: U20, U11
    inner = sagas.declare(name="inner")

    @sagas.shop.job()
    def plain(ctx: Context) -> None:
        ctx.child("inner", inner.prepare())

    id = sagas.begin(lambda ctx: ctx.child("middle", (plain if between else inner).prepare()))
    sagas.failing.add("inner refund")
    sagas.jobs.cancel(id)
    sagas.t.drain()
    sagas.failing.clear()
    assert (sagas.end(id), sagas.calls) == (CANCELLED, [*BEGUN, *INNER, *INNER_UNDONE, "refund", "release"])
    assert sagas.jobs.replay(state="cancelled").count == 0


def test_dead_and_blocked_children_never_run_after_their_parents_compensation(sagas: Sagas) -> None:
    # contract: U20, U22
    inner, day = sagas.declare(raising(KeyError()), name="inner", max_attempts=1), sagas.shop.day
    sagas.shop.broken = {1}
    id = sagas.begin(
        lambda ctx: ctx.children("middle", [inner.prepare(), day.prepare(1), day.using(delay=1).prepare(2)])
    )
    sagas.shop.execute(
        "UPDATE rowlock_job SET state = 'blocked', finished_at = run_at WHERE job = 'day' AND state = 'pending'"
    )
    sagas.jobs.cancel(id)
    assert (sagas.end(id), sagas.calls) == (CANCELLED, [*BEGUN, *INNER, *INNER_UNDONE, "refund", "release"])
    assert sorted(job.state for job in sagas.jobs.list(job="day").items) == ["cancelled", "dead"]
    assert [sagas.jobs.replay(state=state).count for state in ("dead", "cancelled")] == [0, 0]


@pytest.mark.sql
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_shared_child_is_cancelled_with_its_last_parent(
    sagas: Sagas, order: tuple[int, int]
) -> None:  # contract: U11
    saga = sagas.declare(lambda ctx: ctx.child("middle", sagas.shop.day.using(key="k", delay="1d").prepare(1)))
    ids, states = [saga.enqueue().id for _ in order], list[str]()
    sagas.t.drain()
    for number in order:
        sagas.jobs.cancel(ids[number])
        assert sagas.end(ids[number]) == CANCELLED
        states += [job.state for job in sagas.jobs.list(job="day").items]
    assert states == ["pending", "cancelled"]


def test_a_parent_waits_for_a_child_whose_compensation_is_dead(sagas: Sagas) -> None:  # contract: U20, U21
    sagas.failing.add("inner refund")
    inner = sagas.declare(raising(Dead("no")), name="inner")
    id = sagas.begin(lambda ctx: ctx.child("middle", inner.prepare()))
    assert (sagas.end(id, 4)[::2], sagas.calls) == (("pending", "outstanding"), [*BEGUN, *INNER])
    assert {"stuck_wait", "outstanding_compensation"} <= sagas.reported().keys()
    sagas.failing.clear()
    sagas.jobs.replay(job="inner")
    assert (sagas.end(id), sagas.calls[4:]) == (("dead", "rejected", "done"), [*INNER_UNDONE, "refund", "release"])


@pytest.mark.parametrize("then", ["replay", "purge"])
def test_a_child_that_died_of_a_step_error_keeps_its_parent_waiting(sagas: Sagas, then: str) -> None:  # contract: U21
    @sagas.shop.job()
    def child(ctx: Context) -> None:
        ctx.step("work", function)

    function: Any = object
    id = sagas.begin(lambda ctx: ctx.child("middle", child.prepare()))
    assert (sagas.end(id)[0], sagas.calls, sagas.reported()["stuck_wait"]) == ("pending", BEGUN, 1)
    function = int
    getattr(sagas.jobs, then)(job="child")
    assert (sagas.end(id)[0], sagas.calls) == ("succeeded" if then == "replay" else "dead", BEGUN)


@only_logic
def test_a_parents_replay_does_not_run_a_child_that_has_compensated(sagas: Sagas) -> None:  # contract: U22, U11
    inner = sagas.declare(name="inner")

    @sagas.shop.job()
    def parent(ctx: Context) -> None:
        ctx.child("inner", inner.prepare())

    sagas.shop.run(id := parent.enqueue().id)
    assert sagas.jobs.cancel(id) == "cancelled"
    sagas.t.drain()
    sagas.jobs.replay(id)
    assert (sagas.end(id)[0], sagas.calls, sagas.entered) == ("dead", [*INNER, *INNER_UNDONE], 1)


# --- several sagas, and several workers -----------------------------------------------------------------------------


def advance(sagas: Sagas, id: int) -> Any:
    """Do what a worker does that has found the saga ready, perhaps before another worker went on with it."""
    db = sagas.t._test_databases["default"]
    return db.run(compensating.advance, id, Replay(db, {}))


@pytest.mark.core
def test_a_second_worker_waits_for_the_compensation_that_the_first_has_started(
    sagas: Sagas, database: Database
) -> None:  # contract: U20
    sagas.jobs.cancel(id := sagas.begin())
    if database.dialect != "sqlite":
        with Blocker(database) as other:
            other.lock_row("rowlock_job", id=id)
            assert advance(sagas, id) is None
    refund = advance(sagas, id).started[1].id

    for change in ("state = 'running', lease_expires_at = run_at", "state = 'pending', lease_expires_at = NULL"):
        sagas.shop.execute(f"UPDATE rowlock_job SET {change} WHERE id = {refund}")
        assert advance(sagas, id) is None
        assert sagas.t._test_databases["default"].run(compensating.find_ready, 0) == ([], 0)

    assert (sagas.end(id), sagas.calls) == (CANCELLED, UNDONE)
    assert advance(sagas, id) is None


def test_sagas_that_compensate_together_each_end_in_their_own_way(
    sagas: Sagas, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: U20
    monkeypatch.setattr(compensating, "PAGE", 2)
    stuck, waiting, cancelled = (sagas.begin(name=name) for name in ("stuck", "waiting", "cancelled"))
    rejected = sagas.declare(raising(Dead("no")), name="rejected").enqueue().id
    sagas.failing.add("stuck refund")
    sagas.jobs.cancel(ids=[stuck, cancelled])

    assert sagas.end(stuck, 3) == ("dead", "cancelled", "running")
    assert [sagas.end(id, 0) for id in (waiting, cancelled, rejected)] == [
        ("pending", None, "outstanding"),
        CANCELLED,
        ("dead", "rejected", "done"),
    ]
    assert [step.status for step in sagas.t.app.steps.get(waiting).steps] == ["outstanding", "done"] * 2 + ["waiting"]
    assert sagas.shop.count("rowlock_job WHERE compensation = 'done' AND finished_at >= checkpoint_at") == 2
    for name, calls in {"stuck": BEGUN, "waiting": BEGUN, "cancelled": UNDONE, "rejected": UNDONE}.items():
        assert [call.split()[1] for call in sagas.calls if call.startswith(name)] == calls


@only_logic
@pytest.mark.main
@pytest.mark.parametrize("end", ["min", "max"])
def test_no_compensation_starts_while_a_child_on_any_page_is_running(sagas: Sagas, end: str) -> None:
    # contract: U20, U11
    days = [sagas.shop.day.using(delay="9d").prepare(1)] * (cancelling.PAGE + 1)
    id = sagas.begin(lambda ctx: ctx.children("middle", days))
    child = f"id = (SELECT {end}(id) FROM rowlock_job WHERE job = 'day')"
    sagas.shop.execute(
        f"UPDATE rowlock_job SET state = 'running', lease_expires_at = '9000-01-01 00:00:00.000000' WHERE {child}"
    )
    sagas.jobs.cancel(id)

    assert (sagas.end(id), sagas.calls) == (("pending", "cancelled", "running"), BEGUN)
    assert sagas.shop.count("rowlock_job WHERE state = 'cancelled'") == cancelling.PAGE

    sagas.shop.execute(f"UPDATE rowlock_job SET lease_expires_at = created_at WHERE {child}")
    assert (sagas.end(id), sagas.calls) == (CANCELLED, UNDONE)


@only_logic
def test_a_worker_cancels_no_children_of_a_parent_that_was_replayed_meanwhile(shop: Shop) -> None:  # contract: U11
    @shop.job()
    def parent(ctx: Context) -> None:
        ctx.child("day", shop.day.using(delay="1d").prepare(1))

    db, ids = shop.t._test_databases["default"], [parent.enqueue().id for _ in range(2)]
    shop.t.drain()
    shop.t.jobs.cancel(ids=ids)
    found = db.run(cancelling.cancelled_parents, ids)
    shop.t.jobs.replay(ids[0])

    assert [db.run(cancelling.cancel_children, each, 0).is_done for each in sorted(found)] == [False, True]
    assert [shop.count(f"rowlock_job WHERE job = 'day' AND state = '{s}'") for s in ("pending", "cancelled")] == [1, 1]
