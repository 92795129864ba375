"""`ctx.cancel_after` gives a whole workflow a deadline (U26)."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rowlock import App, Context, Dead, Signal
from rowlock.errors import InvalidState, JobFailed, StepError
from rowlock.testing import context
from support.databases import Database
from support.races import Blocker, in_background, patient, wait_for_waiters
from support.shop import Shop, only_logic, open_shop
from support.visitor import Visitor, by_name

shop = pytest.fixture(open_shop)
go = Signal[None]("go")
SAGA = "7d refund reserve sleep:90d"


class Orders:
    """Workflows that follow a script. In it, a duration sets the deadline, and `>` runs the rest as a child."""

    def __init__(self, shop: Shop) -> None:
        self.t, self.calls = shop.t, shop.calls
        self.broken: set[str] = set()
        self.skipped: set[str] = set()

        @shop.job(max_attempts=1)
        def refund(depth: int) -> None:
            self.work(f"refund {depth}")

        def order(ctx: Context, script: str, depth: int = 0) -> None:
            own, _, of_child = script.partition(">")
            this_run, _, next_run = own.partition("continue")
            for action in this_run.split():
                if action not in self.skipped:
                    self._act(ctx, action, depth)
            if next_run:
                ctx.continue_as_new(next_run)
            if of_child:
                ctx.child("child", self.order.prepare(of_child, depth + 1))

        self.refund = refund
        self.order = shop.job(max_attempts=1, timeout="1h")(order)
        self.retrying = shop.job(name="retrying", max_attempts=50, backoff="1d")(order)
        self.jobs = shop.t.jobs

    def _act(self, ctx: Context, action: str, depth: int) -> None:
        if action[0].isdigit():
            ctx.cancel_after(action)
        elif action == "refund":
            ctx.add_compensation("refund", self.refund.prepare(depth))
        elif action.startswith("sleep:"):
            ctx.sleep(action, action.removeprefix("sleep:"))
        elif action == "signal":
            ctx.wait_signal("go", go, timeout="90d")
        elif action == "point":
            ctx.point_of_no_return()
        elif action == "decline":
            raise Dead("declined")
        else:
            ctx.step(action, self.work, action)

    def work(self, name: str) -> None:
        if name in self.broken:
            raise ConnectionError
        if name == "slow":
            self.t.advance(minutes=30)
        self.calls.append(name)

    @property
    def refunds(self) -> list[int]:
        """The depth of each job that has refunded. The root has 0."""
        return [int(each[-1]) for each in self.calls if each.startswith("refund")]

    def start(self, script: str, *days: float) -> int:
        id = self.order.enqueue(script).id
        self.wait(0, *days)
        return id

    def wait(self, *days: float) -> None:
        """Let each of these times pass, and work after each."""
        for each in days:
            self.t.advance(days=each)
            self.t.drain()

    def state(self, id: int) -> str:
        return self.jobs.get(id).state

    def assert_ends_in(self, id: int, days: int) -> None:
        self.wait(0, days - 1 / 64)
        assert (self.state(id), self.refunds) == ("pending", [])
        self.wait(1 / 64)
        assert (self.state(id), self.jobs.get(id).category) == ("cancelled", "missed_deadline")


@pytest.fixture
def orders(shop: Shop) -> Orders:
    return Orders(shop)


# --- at the deadline ------------------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize(
    ("script", "refunds"),
    [
        ("7d refund > refund signal", [1, 0]),
        (SAGA, [0]),
        ("7d refund signal", [0]),
        ("7d sleep:90d", []),
        ("7d signal", []),
        ("7d > refund signal", [1]),
    ],
)
def test_a_waiting_job_is_cancelled_and_children_compensate_first(
    orders: Orders, script: str, refunds: list[int]
) -> None:
    orders.assert_ends_in(orders.start(script), 7)
    assert orders.refunds == refunds


def test_a_job_that_is_in_time_succeeds_and_leaves_nothing_behind(orders: Orders) -> None:
    orders.start("7d refund sleep:6d ship", 6, 0.5, 0.5)
    assert orders.calls == ["ship"]
    assert [each.state for each in orders.jobs.list().items] == ["succeeded"]


def test_retries_count(orders: Orders) -> None:
    orders.broken.add("reserve")
    id = orders.retrying.enqueue(SAGA).id
    orders.wait(0)
    with pytest.raises(InvalidState, match="deadline"):
        orders.jobs.update(id, delay="8d")
    orders.assert_ends_in(id, 7)


@pytest.mark.parametrize("is_paused", [False, True])
def test_outages_and_pauses_count(orders: Orders, is_paused: bool) -> None:
    id = orders.start("7d refund sleep:6d point ship")
    if is_paused:
        orders.t.app.queues.pause("default")
        orders.wait(6, 2)
        orders.t.app.queues.resume("default")
    orders.wait(0 if is_paused else 8)
    assert (orders.state(id), orders.calls) == ("cancelled", ["refund 0"])


@pytest.mark.sql
@pytest.mark.parametrize(
    "script",
    ["10m refund continue slow ship", "10m refund slow ship", "10m refund slow point ship", "10m slow refund ship"],
)
def test_a_running_step_finishes_and_no_other_begins(orders: Orders, script: str) -> None:
    assert (orders.state(orders.start(script)), orders.calls) == ("cancelled", ["slow", "refund 0"])


def test_finished_work_is_not_refunded(orders: Orders) -> None:
    assert (orders.state(orders.start("10m refund slow", 1)), orders.calls) == ("succeeded", ["slow"])


def test_the_point_of_no_return_drops_it(orders: Orders) -> None:
    id = orders.start("7d refund point sleep:1d sleep:9d ship", 1, 9)
    assert (orders.state(id), orders.calls) == ("succeeded", ["ship"])


@pytest.mark.parametrize(("script", "refunds"), [("10m refund point > slow ship", []), ("10m refund > slow ship", [0])])
def test_only_the_parents_point_protects_what_a_child_ships(orders: Orders, script: str, refunds: list[int]) -> None:
    orders.start(script, 1)
    assert (orders.calls[:2], orders.refunds) == (["slow", "ship"], refunds)


@pytest.mark.parametrize(("forced", "refunds"), [(2, []), (1, [1]), (0, [1, 0])])
def test_forced_cancels_keep_overdue_sagas_from_refunding(orders: Orders, forced: int, refunds: list[int]) -> None:
    orders.start("7d refund > refund signal")
    orders.t.advance(days=8)  # as after a restore, before a worker starts
    child, parent = orders.jobs.list().items
    for job in [parent, child][:forced]:
        orders.jobs.cancel(job.id, force=True)
    orders.wait(0)
    assert (orders.state(parent.id), orders.refunds) == ("cancelled", refunds)


def test_a_childs_deadline_is_a_decision(orders: Orders) -> None:
    assert (orders.state(orders.start(f"refund > {SAGA}", 7)), orders.refunds) == ("dead", [1, 0])


def test_it_doesnt_disturb_compensations_that_have_begun(orders: Orders) -> None:
    orders.refund = orders.refund.using(delay="9d")
    job = orders.jobs.get(orders.start("7d refund decline", 8, 1))
    assert (job.state, job.category, orders.refunds) == ("dead", "rejected", [0])


def test_the_reason_outlasts_a_failed_compensation(orders: Orders) -> None:
    orders.broken.add("refund 0")
    id = orders.start(SAGA, 7)
    assert orders.state(id) == "dead"
    orders.broken.clear()
    orders.jobs.replay(id)
    orders.wait(0)
    job = orders.jobs.get(id)
    assert (job.state, job.category, orders.refunds) == ("cancelled", "missed_deadline", [0])


def test_it_limits_an_async_wait_which_asyncio_timeout_doesnt(shop: Shop, orders: Orders) -> None:
    @shop.job()
    async def awaiting(ctx: Context) -> None:
        await ctx.acancel_after("7d")
        await ctx.aadd_compensation("refund", orders.refund.prepare(0))
        async with asyncio.timeout(20):
            await ctx.asleep("production", "90d")

    orders.assert_ends_in(awaiting.enqueue().id, 7)
    assert orders.refunds == [0]


# --- jobs that wait for a person ------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.rest
@pytest.mark.parametrize("script", ["7d refund > > refund reserve signal", "7d refund > refund reserve signal", SAGA])
@pytest.mark.parametrize("day", [13, 5])
def test_a_bug_refunds_nobody_and_its_replay_starts_the_deadline_anew(orders: Orders, script: str, day: int) -> None:
    orders.broken.add("reserve")
    id = orders.start(script, day, 1)
    assert (orders.state(id), orders.refunds) == ("pending" if ">" in script else "dead", [])
    orders.broken.clear()
    orders.jobs.replay(state="dead")
    orders.assert_ends_in(id, 7)


@pytest.mark.parametrize("script", ["7d refund > signal", SAGA])
def test_a_blocked_job_refunds_nobody_either(shop: Shop, orders: Orders, script: str) -> None:
    id = orders.start(script)
    newest = orders.jobs.list().items[0].id
    blocked = "state = 'blocked', error_category = 'unknown_job', finished_at = created_at"
    shop.execute(f"UPDATE rowlock_job SET {blocked} WHERE id = {newest}")
    orders.wait(9)
    orders.jobs.replay(newest, runnable=True)
    orders.assert_ends_in(id, 7)


@pytest.mark.rest
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U26: SQLite has no row locks")
def test_a_replay_waits_for_a_locked_ancestor(app_factory: Callable[..., App], database: Database) -> None:
    app = app_factory(settings=patient(database))

    @app.job(name="order", max_attempts=1, timeout=60)
    def order(ctx: Context, is_child: bool) -> None:
        if is_child:
            raise StepError("changed code")
        ctx.cancel_after("7d")
        ctx.child("child", order.prepare(True))

    parent = order.enqueue(False).id
    app.run_burst()
    with Blocker(database) as expirer:
        expirer.lock_row("rowlock_job", id=parent)
        replay = in_background(lambda: app.jobs.replay(state="dead"))
        wait_for_waiters(database)
    assert (replay.result(30).count, app.jobs.get(parent).cancel_at) == (1, None)


def test_each_overdue_job_gets_its_own_ending(orders: Orders) -> None:
    orders.broken.add("bug")
    scripts = ["7d refund > refund bug", "7d refund > signal", "7d signal"]
    ids = [each.id for each in orders.order.enqueue_many(scripts)]
    orders.wait(0)
    ids.append(orders.order.using(expires="1d").enqueue("ship").id)
    orders.wait(7)
    assert [orders.jobs.get(id).category for id in ids] == [None, "missed_deadline", "missed_deadline", "expired"]
    orders.jobs.replay(state="dead", dry_run=True)
    assert orders.jobs.get(ids[0]).cancel_at == orders.t.now + timedelta(days=1)


def test_a_persons_cancel_after_the_deadline_is_a_cancel(orders: Orders) -> None:
    orders.broken.add("reserve")
    orders.jobs.cancel(id := orders.start(SAGA, 9))
    orders.wait(0)
    assert (orders.jobs.get(id).category, orders.refunds) == ("cancelled", [0])


@pytest.mark.parametrize("script", ["7d sleep:90d", "7d > signal"])
def test_a_replay_of_a_missed_deadline_starts_it_anew(orders: Orders, script: str) -> None:
    orders.jobs.replay(id := orders.start(script, 8))
    orders.assert_ends_in(id, 7)


@pytest.mark.parametrize("script", ["7d sleep:90d", SAGA])
def test_a_restart_starts_it_anew(orders: Orders, script: str) -> None:
    orders.jobs.cancel(id := orders.start(script, 5))
    orders.wait(0)
    orders.calls.clear()
    orders.jobs.replay(id, restart=True)
    orders.assert_ends_in(id, 7)


# --- setting it -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("script", "days_left"),
    [
        ("7d refund sleep:2d continue 7d signal", 5),
        ("7d sleep:2d 9d signal", 5),
        ("7d sleep:2d 1d signal", 1),
        ("1d point sleep:2d continue 7d signal", 7),
    ],
)
def test_the_earliest_deadline_wins(orders: Orders, script: str, days_left: int) -> None:
    orders.assert_ends_in(orders.start(script, 2), days_left)


def test_a_deploy_can_add_the_call_while_a_job_waits(orders: Orders) -> None:
    orders.skipped.add("7d")
    id = orders.start("7d refund sleep:9d signal")
    orders.skipped.clear()
    orders.wait(9)
    orders.assert_ends_in(id, 7)


def test_the_call_gives_no_attempt_back(shop: Shop) -> None:
    @shop.job(max_attempts=2)
    def order(ctx: Context) -> None:
        ctx.cancel_after("7d")
        shop.fail("reserve")

    assert (shop.run(order.enqueue().id, rounds=3), len(shop.calls)) == ("dead", 2)


@pytest.mark.sql
def test_an_expiry_never_becomes_a_deadline(orders: Orders) -> None:
    timed, untimed = (orders.order.using(expires="1d").enqueue(script).id for script in (SAGA, "reserve signal"))
    orders.assert_ends_in(timed, 7)
    assert orders.state(untimed) == "pending"


def test_a_debounced_job_counts_from_its_start_and_keeps_its_successor(orders: Orders) -> None:
    debounced = orders.order.using(key="cart", debounce="1d")
    id = debounced.enqueue(SAGA).id
    orders.wait(1, 3)
    debounced.enqueue("ship")
    orders.assert_ends_in(id, 4)
    orders.wait(1)
    assert orders.calls == ["reserve", "refund 0", "ship"]


def test_each_scheduled_run_has_its_own(shop: Shop, orders: Orders) -> None:
    @shop.job(schedule="@daily")
    def daily(ctx: Context) -> None:
        ctx.cancel_after("1h")
        ctx.sleep("production", "90d")

    next_midnight = shop.t.now.replace(hour=0, minute=0) + timedelta(days=1)
    orders.wait(0, (next_midnight - shop.t.now) / timedelta(days=1) + 0.01, 0.1, 0.9)
    assert [each.category for each in orders.jobs.list().items] == [None, "missed_deadline"]


@only_logic
@pytest.mark.parametrize("value", [datetime(2099, 1, 1, tzinfo=UTC), -1, "soon", None, "4000d"], ids=str)
def test_it_takes_only_a_duration(shop: Shop, value: Any) -> None:
    @shop.job()
    def order(ctx: Context) -> None:
        ctx.cancel_after(value)

    id = order.enqueue().id
    assert shop.run(id) == "dead"
    assert shop.t.jobs.get(id).error_class == "rowlock.errors.StepError"


@only_logic
def test_a_call_after_the_point_of_no_return_is_an_error(orders: Orders) -> None:
    assert orders.jobs.get(orders.start("point 7d")).error_class == "rowlock.errors.StepError"


@only_logic
def test_a_direct_call_of_the_handler_ignores_it(orders: Orders) -> None:
    orders.order.handler(context(orders.order), "7d sleep:90d ship")
    assert orders.calls == ["ship"]


# --- what people see ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("script", [SAGA, "7d signal"])
def test_a_missed_deadline_is_told_from_a_cancel(orders: Orders, script: str) -> None:
    jobs, outcomes = orders.jobs, {}
    orders.t.app.on("settled")(lambda event: outcomes.update({event.id: event.outcome}))
    late, withdrawn = orders.start(script), orders.start(script)
    assert jobs.explain(late).facts["cancel_at"] == orders.t.now + timedelta(days=7)
    assert jobs.get(late).expires_at is None
    jobs.cancel(withdrawn)
    orders.t.advance(days=7)
    assert jobs.explain(late).reason == "missed_deadline"

    orders.wait(0)
    for id in (late, withdrawn):
        with pytest.raises(JobFailed) as raised:
            orders.order.wait_result(id, timeout=5)
        assert (raised.value.category == "missed_deadline") is (id == late)
    assert (jobs.explain(late).reason, jobs.explain(withdrawn).reason) == ("missed_deadline", "cancelled")
    assert [each.id for each in jobs.list(state="cancelled", category="missed_deadline").items] == [late]
    assert outcomes[late] == "missed_deadline"
    assert not [each for each in orders.t.app.status().problems if each.needs_attention]


@only_logic
@pytest.mark.rest
def test_the_dashboard_shows_the_deadline_and_that_it_was_missed(orders: Orders) -> None:
    ada = Visitor(orders.t.app.dashboard(authorize=by_name))
    orders.refund = orders.refund.using(delay="1d")
    late, withdrawn = orders.start(SAGA), orders.start(SAGA)
    assert "Deadline" in ada.text(f"/jobs/{late}")
    orders.jobs.cancel(withdrawn)
    for days, state in ((7, "waiting"), (1, "cancelled")):
        orders.wait(days)
        assert "missed its deadline" in ada.text(f"/jobs/{late}")
        assert "deadline" not in ada.text(f"/jobs/{withdrawn}")
        rows = ada.get(f"/jobs?state={state}").text.split('<tr id="record-')[1:]
        assert ["missed its deadline" in row for row in rows] == [False, True]
