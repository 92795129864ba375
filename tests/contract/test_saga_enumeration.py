"""Every event, and every pair of events, at every place of five sagas (U12, U19 to U26).

An order runs once, and notes the places that it passes. It then runs again for each event at each of them, and those
runs note the places for a second event. Only the order's own ledger says what was paid and shipped.
A first event that is refused or deduplicated changes nothing, so the single events cover its pairs.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from rowlock import Context, Signal
from rowlock.errors import InvalidState, KeyTaken, LeaseLost
from rowlock.model.batched import batched
from rowlock.testing.work import _poll_cancel, _time_out
from rowlock.worker.attempts.stray_tasks import current
from support.shop import Shop, only_logic, open_shop

shop = pytest.fixture(open_shop)
pytestmark = only_logic
approval = Signal[None]("approval")
SAGAS = ["readme", "awaiting", "nested", "parallel", "grouped"]
AT_REST = ["cancel", "enqueue", "replay"]
EVENTS = [*AT_REST, "crash", "bug", "unseen cancel", "shutdown", "timeout"]
PARTS = {"crash": 3}
"""The number of test cases that share the pairs after this event. After a crash, a saga passes the most places."""
TRIES = 5
Place = tuple[str, int]
"""A name, and how often the order has been there."""
Plan = tuple[tuple[Place, str], ...]


@dataclass
class Order:
    """An order's events and its ledger. The ledger has job ids, which are the idempotency keys."""

    key: str
    plan: Plan
    happened: int = 0
    was_refused: bool = False
    visits: Counter[str] = field(default_factory=Counter, repr=False)
    following: list[Plan] = field(default_factory=list, repr=False)
    """The plans with one more event."""
    ids: list[int] = field(default_factory=list)
    children: set[int] = field(default_factory=set)
    slow: set[int] = field(default_factory=set)
    """The jobs whose retry times out, too."""
    has_moved: bool = True
    charged: set[int] = field(default_factory=set)
    in_flight: dict[int, Any] = field(default_factory=dict)
    """The attempts whose charge was interrupted. It lands when all is at rest, unless their process has crashed."""
    refunded: set[int] = field(default_factory=set)
    reserved: set[int] = field(default_factory=set)
    shipped: set[int] = field(default_factory=set)

    @property
    def paid(self) -> set[int]:
        return self.charged - self.refunded

    @property
    def has_missed(self) -> bool:
        return self.happened < len(self.plan)


def is_refused(change: Callable[[int], object], id: int) -> bool:
    try:
        change(id)
    except (InvalidState, KeyTaken):
        return True
    return False


def declare(world: World) -> dict[str, Any]:  # noqa: C901 - many small handlers
    job = world.shop.job(retry_on=(OSError,), dedupe_for="1d")
    at, act = world.at, world.act

    async def aat(key: str, place: str) -> None:
        await asyncio.to_thread(at, key, place)

    async def astep(ctx: Context, key: str, what: str) -> None:
        async def call() -> None:
            order = world.orders[key]
            try:
                await aat(key, f"early in {what}")
            except asyncio.CancelledError:
                if what == "charged":
                    order.in_flight[ctx.id] = current.get()
                raise
            getattr(order, what).add(ctx.id)
            await aat(key, f"late in {what}")

        await aat(key, f"before {what}")
        await ctx.astep(what, call)
        await aat(key, f"after {what}")

    def pay(ctx: Context, key: str, id: int) -> None:
        at(key, "start")
        ctx.add_compensation("refund", refund.prepare(key, id))
        at(key, "before charged")
        ctx.step("charge", act, key, "charged", id)
        at(key, "after charged")

    def ship(ctx: Context, key: str) -> None:
        ctx.wait_signal("approval", approval, timeout="3d")
        at(key, "before the point")
        ctx.point_of_no_return()
        at(key, "before shipped")
        if not ctx.stopping:
            ctx.step("ship", act, key, "shipped", ctx.id)
            at(key, "after shipped")

    async def apay(ctx: Context, key: str) -> None:
        await ctx.aadd_compensation("refund", refund.prepare(key, ctx.id))
        await astep(ctx, key, "charged")

    async def areserve(ctx: Context, key: str) -> None:
        await ctx.aadd_compensation("release", release.prepare(key, ctx.id))
        await astep(ctx, key, "reserved")

    async def aship(ctx: Context, key: str) -> None:
        await ctx.await_signal("approval", approval, timeout="3d")
        await aat(key, "before the point")
        await ctx.apoint_of_no_return()
        await astep(ctx, key, "shipped")

    @job
    def refund(key: str, id: int) -> None:
        if id in world.orders[key].charged:
            act(key, "refunded", id)

    @job
    def release(key: str, id: int) -> None:
        world.orders[key].reserved.discard(id)

    @job
    def readme(ctx: Context, key: str) -> None:
        pay(ctx, key, ctx.id)
        ship(ctx, key)

    @job
    async def awaiting(ctx: Context, key: str) -> None:
        await aat(key, "start")
        await apay(ctx, key)
        await aship(ctx, key)

    payment = job(pay)

    @job
    def nested(ctx: Context, key: str) -> None:
        at(key, "start")
        ctx.add_compensation("refund", refund.prepare(key, ctx.id))
        at(key, "before the child")
        ctx.child("payment", payment.prepare(key, ctx.id))
        at(key, "after the child")
        ship(ctx, key)

    @job
    async def parallel(ctx: Context, key: str) -> None:
        await aat(key, "start")
        await asyncio.gather(apay(ctx, key), areserve(ctx, key))
        await aship(ctx, key)

    @job
    async def grouped(ctx: Context, key: str) -> None:
        await aat(key, "start")
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(apay(ctx, key))
                await areserve(ctx, key)
        finally:
            await ctx.astep("close", list)
        await aship(ctx, key)

    return {each.name: each for each in (readme, awaiting, nested, parallel, grouped)}


class World:
    """The orders of one saga, and what happens to them."""

    def __init__(self, shop: Shop, saga: str) -> None:
        self.shop, self.t, self.jobs = shop, shop.t, shop.t.jobs
        self.orders: dict[str, Order] = {}
        self.saga = declare(self)[saga]
        self.endings: Counter[str] = Counter()
        self.has_events = True
        self._keys = map(str, itertools.count())
        self._one_at_a_time = threading.Lock()

    def act(self, key: str, what: str, id: int) -> None:
        self.at(key, f"early in {what}")
        getattr(self.orders[key], what).add(id)
        self.at(key, f"late in {what}")

    def at(self, key: str, name: str) -> None:
        """Pass a place in a handler."""
        if self.has_events:
            with self._one_at_a_time:
                self._at(self.orders[key], name, current.get())

    def _at(self, order: Order, name: str, attempt: Any) -> None:
        order.has_moved = True
        if attempt.lost:
            raise LeaseLost("a crashed process does nothing")
        if attempt.record.job == "pay":
            order.children.add(attempt.id)
        if name == "start" and attempt.id in order.slow:
            order.slow.remove(attempt.id)
            _time_out(attempt)
        elif name == "start" or " in " in name or not order.visits[name]:  # otherwise it only repeats saved steps
            self.visit(order, name, attempt)

    def visit(self, order: Order, name: str, attempt: Any = None) -> None:
        order.visits[name] += 1
        place = name, order.visits[name]
        for event in (event for where, event in order.plan if where == place):
            order.happened += 1
            self.apply(order, event, attempt)
        if order.happened == len(order.plan) and not order.was_refused:
            order.following += [(*order.plan, (place, event)) for event in (EVENTS if attempt else AT_REST)]

    def apply(self, order: Order, event: str, attempt: Any = None) -> None:
        if event.endswith("cancel"):
            order.was_refused = is_refused(self.jobs.cancel, order.ids[-1])
            if attempt and event == "cancel":
                _poll_cancel(attempt)
        elif event == "enqueue":
            job = self.saga.using(key=order.key).enqueue(order.key)
            order.ids.append(job.id)
            order.was_refused = not job.created
        elif event == "replay":
            refusals = [is_refused(self.jobs.replay, id) for id in sorted({*order.ids, *order.children})]
            order.was_refused = all(refusals)
        elif event == "shutdown":
            attempt.ask_to_stop(None)
        elif event == "timeout":
            order.slow.add(attempt.id)
            _time_out(attempt)
        else:
            if event == "crash":
                expired = "lease_expires_at = '2001-01-01 00:00:00.000000'"
                self.shop.execute(f"UPDATE rowlock_job SET {expired} WHERE id = {attempt.id} AND state = 'running'")
                attempt.mark_lost()
            raise NameError(event)

    def settle(self, *, has_events: bool) -> None:
        """Work and approve until nothing moves."""
        self.has_events = has_events
        for _ in range(20):
            for order in self.orders.values():
                if order.has_moved and has_events:
                    order.has_moved = False
                    self.visit(order, "at rest")
            for job in self.jobs.list(state="waiting", limit=1000).items:
                if job.waits_for == "signal 'approval'":
                    self.saga.signal(approval, None, id=job.id)
            self.t.advance(minutes=1)
            if not self.t.drain():
                return
        raise AssertionError("the orders never come to rest")

    def run(self, plans: list[Plan]) -> list[Plan]:
        """Run and check an order for each plan. Return the plans with one more event."""
        following: list[Plan] = []
        # Parallel steps race, so an order can end before a planned place. It is checked, and its plan runs again.
        for _ in range(TRIES):
            orders = [order for part in batched(plans, 200) for order in self._run(part)]
            following += [plan for order in orders for plan in order.following]
            plans = [order.plan for order in orders if order.has_missed]
        self.endings.update("missed" for _ in plans)
        return following

    def _run(self, plans: Iterable[Plan]) -> list[Order]:
        self.orders = {key: Order(key, plan) for plan, key in zip(plans, self._keys, strict=False)}
        for order in self.orders.values():
            self.apply(order, "enqueue")
        self.settle(has_events=True)
        self.check()
        return list(self.orders.values())

    def check(self) -> None:
        for order in self.orders.values():
            order.charged |= {id for id, attempt in order.in_flight.items() if not attempt.lost}
        dead = {job.id for job in self.jobs.list(state="dead", limit=1000).items}
        stopped = [order for order in self.orders.values() if dead & {*order.ids, *order.children}]
        reported = {each.kind: each.count for each in self.t.app.status().problems if each.needs_attention}
        assert reported.get("outstanding_compensation", 0) >= sum(each.paid != each.shipped for each in stopped)
        assert not self.jobs.list(error="rowlock.errors.StepError").items
        for order in self.orders.values():
            assert len(order.paid) <= 1, order
            assert order.shipped == order.paid or (order in stopped and not order.shipped), order
            ending = "stopped" if order in stopped else "shipped" if order.shipped else "undone"
            if not order.has_missed:
                self.endings[ending] += 1

        # A person replays each order's latest job. Only a cancel may then leave an order unshipped.
        cancelled = {order.key for order in self.orders.values() if any("cancel" in event for _, event in order.plan)}
        for order in stopped:
            if "failed_step" in self.jobs.explain(order.ids[-1]).facts:  # only a step in `finally` may cause that
                assert "close" in {step.name for step in self.t.app.steps.get(order.ids[-1]).steps}, order
                self.jobs.cancel(order.ids[-1])
                cancelled.add(order.key)
                self.settle(has_events=False)
            for id in dead & {order.ids[-1], *order.children}:
                with suppress(InvalidState):
                    self.jobs.replay(id)
        self.settle(has_events=False)
        for order in self.orders.values():
            assert order.reserved <= order.shipped == order.paid, order
            if order.key not in cancelled:
                assert (len(order.shipped), order.refunded) == (1, set()), order
        assert self.shop.count("rowlock_job WHERE state IN ('pending', 'running')") == 0


@pytest.mark.parametrize("saga", SAGAS)
def test_no_event_loses_money(shop: Shop, saga: str) -> None:  # contract: U12, U20, U21, U25
    world = World(shop, saga)
    world.run(world.run([()]))
    assert set(world.endings) == {"shipped", "undone", "stopped"}


@pytest.mark.slow
@pytest.mark.timeout(300)  # the default, but a file with this mark starts first
@pytest.mark.parametrize(("first", "part"), [(event, part) for event in EVENTS for part in range(PARTS.get(event, 1))])
@pytest.mark.parametrize("saga", SAGAS)
def test_no_pair_of_events_loses_money(shop: Shop, saga: str, first: str, part: int) -> None:
    # contract: U12, U20, U21, U25
    world = World(shop, saga)
    plans = sorted(plan for plan in world.run([()]) if plan[0][1] == first)
    world.run(world.run(plans[part :: PARTS.get(first, 1)]))
    print(world.endings)
    # Concurrent steps and jobs can pass their places in another order, so that a planned one doesn't come.
    assert world.endings["missed"] < world.endings.total() / 20
