"""A stopped saga keeps its key and its parent, a job on hold can't be claimed, and a late cancel stops nothing."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup, Signal
from rowlock.errors import InvalidState, KeyTaken, NotFound
from rowlock.features.steps import sql
from rowlock.store import workers
from support.shop import Shop, open_shop

shop = pytest.fixture(open_shop)
packed = Signal[bool]("packed")


def declare(shop: Shop, *, point: bool = False, **options: Any) -> Any:
    """Return a saga that charges, and then has a bug while `shop.broken` has 0."""

    @shop.job()
    def refund() -> None:
        shop.note("refund")

    @shop.job(max_attempts=1, **options)
    def order(ctx: Context) -> None:
        ctx.add_compensation("refund", refund.prepare())
        ctx.step("charge", shop.note, "charge")
        if point:
            ctx.point_of_no_return()
        if 0 in shop.broken:
            raise NameError
        ctx.wait_signal("pack", packed, timeout="9d")
        ctx.step("ship", shop.note, "ship")

    return order.using(key="order:1")


def stop(shop: Shop, job: Any) -> int:
    shop.broken.add(0)
    shop.run(id := job.enqueue().id)
    shop.broken.clear()
    return id


@pytest.mark.parametrize(("state", "point"), [("dead", False), ("blocked", False), ("dead", True)])
def test_a_repeated_webhook_doesnt_charge_again(shop: Shop, state: str, point: bool) -> None:  # contract: E4, U21
    order = declare(shop, point=point, dedupe_for="1d")
    shop.t.jobs.cancel(older := order.enqueue().id)
    id = stop(shop, order)
    shop.execute(f"UPDATE rowlock_job SET state = '{state}' WHERE id = {id}")
    with shop.engine.begin() as conn:
        joined = order.using(conn).enqueue()
    assert {(each.id, each.created, each.state) for each in (joined, order.enqueue())} == {(id, False, state)}
    assert ("outstanding_compensation", id) in {(each.kind, each.job_id) for each in shop.t.app.status().problems}
    with pytest.raises(KeyTaken):
        shop.t.jobs.replay(older)
    order.signal(packed, True)
    shop.t.jobs.replay(id)
    assert (shop.run(id), shop.calls) == ("succeeded", ["charge", "ship"])


@pytest.mark.parametrize("action", ["purge", "cancel"])
def test_force_frees_the_key_in_the_same_transaction(shop: Shop, action: str) -> None:  # contract: E4, U22
    id = stop(shop, order := declare(shop, point=True))
    with pytest.raises(InvalidState):
        getattr(shop.t.jobs, action)(id)
    with shop.engine.begin() as conn:
        getattr(shop.t.jobs, action)(id, force=True, connection=conn)
        assert order.using(conn).enqueue().created


@pytest.mark.parametrize("by_key", [False, True])
def test_a_debounced_call_waits_behind_a_stopped_saga(shop: Shop, by_key: bool) -> None:  # contract: E10
    id = stop(shop, order := declare(shop))
    assert order.using(debounce="1m").enqueue().id == id
    assert (shop.run(id, 3), shop.calls) == ("dead", ["charge"])
    assert ("held_successor", id) in {(each.kind, each.job_id) for each in shop.t.app.status().problems}
    assert (shop.t.jobs.cancel(key="order:1") if by_key else shop.t.jobs.cancel(ids=[id], state="dead")).count == 1
    assert (shop.run(id, 2), shop.calls) == ("cancelled", ["charge", "refund"] + ([] if by_key else ["charge"]))


@pytest.mark.parametrize("then", ["replay", "cancel the parent"])
def test_a_parent_waits_for_a_stopped_saga(shop: Shop, then: str) -> None:  # contract: U21, L1
    order, jobs = declare(shop), shop.t.jobs

    @shop.job()
    def parent(ctx: Context) -> None:
        ctx.child("order", order.prepare())

    id = stop(shop, parent)
    jobs.update(id, priority=1)
    assert [(each.id, each.run_at) for each in jobs.list(state="waiting").items] == [(id, None)]
    if then == "replay":
        jobs.replay(key="order:1")
        order.signal(packed, True)
        assert (shop.run(id), shop.calls) == ("succeeded", ["charge", "ship"])
    else:
        jobs.cancel(id)
        assert (shop.run(id), shop.calls) == ("cancelled", ["charge", "refund"])


def test_no_statement_makes_a_compensating_saga_due(shop: Shop) -> None:  # contract: L1, U18, U22
    order, jobs = declare(shop), shop.t.jobs
    jobs.cancel(id := stop(shop, order))
    shop.t._test_databases["default"].run(sql.send, id, "packed", "true", None)  # a signal that commits late
    for change in ("run_at = created_at", "run_at = created_at, hold = NULL, wait_key = ''"):
        with suppress(sa.exc.DBAPIError):
            shop.execute(f"UPDATE rowlock_job SET {change} WHERE state = 'pending'")
    assert [len(jobs.list(state=phase).items) for phase in ("due", "scheduled", "waiting")] == [0, 0, 1]
    assert [(each.due, each.scheduled, each.waiting) for each in jobs.counts()] == [(0, 0, 1)]
    assert (shop.run(id), shop.calls) == ("cancelled", ["charge", "refund"])


def test_a_cancel_past_the_point_is_refused_or_discarded(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:  # contract: O4
    order, jobs, db = declare(shop, point=True), shop.t.jobs, shop.t._test_databases["default"]
    shop.run(id := order.enqueue().id)
    with pytest.raises(InvalidState, match="point of no return"):
        jobs.cancel(id)
    for result in (jobs.cancel(key="order:1"), jobs.cancel(state="pending"), jobs.cancel(ids=[id], dry_run=True)):
        assert (result.count, result.refused) == (0, 1)
    db.run(db.dialect.note_cancels, [id], None)  # a request that commits late
    order.signal(packed, True)
    assert (shop.run(id), shop.calls, shop.count("rowlock_cancel")) == ("succeeded", ["charge", "ship"], 0)
    assert caplog.text.count("is discarded") == 1


def test_a_saga_takes_no_signal_once_it_compensates(shop: Shop) -> None:  # contract: U8
    order = declare(shop)
    shop.run(id := order.enqueue().id)
    with shop.engine.connect() as conn:
        conn.exec_driver_sql("SELECT id FROM rowlock_job").all()  # takes a snapshot on MySQL
        shop.t.jobs.cancel(id)
        with pytest.raises(NotFound):
            order.using(conn).signal(packed, True)
    for _ in ("compensating", "compensated"):
        for send in (
            lambda: order.signal(packed, True),
            lambda: shop.t.app.declared_jobs["order"].signal(packed, True, id=id),
            lambda: shop.t.app.steps.signal(id, "packed", "true"),
        ):
            with pytest.raises(NotFound):
                send()
        assert shop.run(id) == "cancelled"
    shop.t.jobs.replay(id, restart=True)
    assert order.signal(packed, True) == id


def test_a_late_signal_doesnt_advise_another_order(shop: Shop) -> None:  # contract: U8
    order = declare(shop)
    shop.t.jobs.cancel(order.enqueue().id)
    with pytest.raises(NotFound, match=r"has ended.*Look it up"):
        order.signal(packed, True)


def test_explain_ignores_the_signature_of_a_compensating_saga(shop: Shop, app_factory: Callable[..., App]) -> None:
    shop.run(id := declare(shop).enqueue().id)
    deployed = app_factory(JobGroup())

    @deployed.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context, number: int) -> None: ...

    assert "signature" in deployed.jobs.explain(id).sentence
    shop.t.jobs.cancel(id)
    assert "signature" not in deployed.jobs.explain(id).sentence


def test_nothing_runs_beside_an_abandoned_handler(shop: Shop) -> None:  # contract: U21
    id, jobs, db = stop(shop, declare(shop)), shop.t.jobs, shop.t._test_databases["default"]
    shop.execute("UPDATE rowlock_job SET error_category = 'abandoned'")
    worker = str(jobs.get(id).worker)
    db.run(workers.write_alive, worker, "1", {})
    for action in (jobs.cancel, jobs.replay, partial(jobs.replay, force=True)):
        with pytest.raises(InvalidState):
            action(id)
        assert action(state="dead").count == 0
    db.run(workers.write_end, [worker])
    assert jobs.replay(id).count == 1


def test_a_replayed_parent_leaves_an_abandoned_child_alone(shop: Shop) -> None:  # contract: U21
    order, jobs, db = declare(shop), shop.t.jobs, shop.t._test_databases["default"]

    @shop.job()
    def parent(ctx: Context) -> None:
        ctx.child("order", order.prepare())

    id = stop(shop, parent)
    [child] = jobs.list(state="dead").items
    shop.execute("UPDATE rowlock_job SET error_category = 'abandoned', claimed_by = 'w' WHERE state = 'dead'")
    db.run(workers.write_alive, "w", "1", {})
    for expected in ("dead", "pending"):
        for action in (jobs.cancel, jobs.replay):
            action(id)
            shop.t.drain()
        assert (jobs.get(id).state, jobs.get(child.id).state, shop.calls) == ("pending", expected, ["charge"])
        db.run(workers.write_end, ["w"])


def declare_in_parts(shop: Shop, part: str) -> Any:
    """Return a saga that charges, and ships an hour later in its next run, or in a child."""

    @shop.job(max_attempts=1)
    def refund() -> None:
        shop.note("refund")
        if 1 in shop.broken:
            raise OSError

    @shop.job(max_attempts=1)
    def order(ctx: Context, is_paid: bool) -> None:
        if is_paid:
            if 0 in shop.broken:
                raise NameError
            ctx.sleep("pack", "1h")
            ctx.step("ship", shop.note, "ship")
            return
        ctx.add_compensation("refund", refund.prepare())
        ctx.step("charge", shop.note, "charge")
        ctx.child("ship", order.prepare(True)) if part == "child" else ctx.continue_as_new(True)

    return order


@pytest.mark.parametrize("compensation", ["done", "running", "dropped"])
@pytest.mark.parametrize("part", ["run", "child"])
def test_nothing_ships_a_refunded_order(shop: Shop, part: str, compensation: str) -> None:  # contract: U22
    jobs, shop.broken = shop.t.jobs, set() if compensation == "done" else {1}
    shop.run(id := declare_in_parts(shop, part).enqueue(False).id)
    jobs.cancel(id)
    shop.t.drain()
    if compensation == "dropped":
        jobs.cancel(id, force=True)
    assert jobs.get(id).compensation == compensation
    shipping = max(each.id for each in jobs.list(job="order").items)
    for force in (False, True):
        with pytest.raises(InvalidState):
            jobs.replay(shipping, restart=True, force=force)
        assert jobs.replay(ids=[shipping], state=jobs.get(shipping).state, restart=True, force=force).count == 0
    assert jobs.replay(state="cancelled").count == 0
    shop.run(id, 9)
    assert shop.calls == ["charge", "refund"]


def test_a_whole_saga_can_be_restarted_again_and_again(shop: Shop) -> None:  # contract: U22
    id, jobs = declare_in_parts(shop, "child").enqueue(False).id, shop.t.jobs
    for _ in range(2):
        shop.t.drain()
        jobs.cancel(id)
        shop.t.drain()
        assert jobs.replay(state="cancelled", restart=True).ids == (id,)
    assert (shop.run(id, 9), shop.calls) == ("succeeded", [*["charge", "refund"] * 2, "charge", "ship"])
    assert jobs.get(jobs.rerun(id).new_ids[0]).headers == {}


def test_a_compensated_child_can_be_restarted_for_a_parent_that_goes_on(shop: Shop) -> None:  # contract: U22
    order, jobs = declare(shop), shop.t.jobs

    @shop.job()
    def parent(ctx: Context) -> None:
        ctx.child("order", order.prepare())

    shop.run(id := parent.enqueue().id)
    [child] = jobs.cancel(key="order:1").ids
    assert shop.run(id) == "dead"
    jobs.replay(child, restart=True)
    jobs.replay(id)
    order.signal(packed, True)
    assert (shop.run(id), shop.calls) == ("succeeded", ["charge", "refund", "charge", "ship"])


@pytest.mark.sql
def test_a_later_run_can_be_restarted_before_any_compensation(shop: Shop) -> None:  # contract: U22
    shop.broken = {0}
    id = declare_in_parts(shop, "run").enqueue(False).id
    assert shop.run(id) == "dead"
    shop.broken.clear()
    shop.t.jobs.replay(id, restart=True, force=True)
    assert (shop.run(id, 9), shop.calls) == ("succeeded", ["charge", "ship"])
    with pytest.raises(InvalidState):  # a copy would ship without a charge
        shop.t.jobs.rerun(id)


@pytest.mark.parametrize(("name", "category"), [("day", "schema_mismatch"), ("removed", "unknown_job")])
def test_a_compensation_that_no_longer_fits_is_reported_and_kept(shop: Shop, name: str, category: str) -> None:
    # contract: U20, U21
    t = shop.t
    shop.run(id := declare(shop).enqueue().id)
    # As after a deploy, the stored call names a job that needs another argument, or is gone.
    shop.execute(f"UPDATE rowlock_step SET value = replace(value, 'refund', '{name}')")
    t.jobs.cancel(id)
    for _ in range(3):
        t.drain()
        t.advance(days=30)
        t.sweep()
    assert [each.category for each in t.jobs.list(state="blocked").items] == [category]
    assert (t.jobs.get(id).state, t.jobs.purge(state="blocked").count) == ("dead", 0)
    assert "outstanding_compensation" in {each.kind for each in t.app.status().problems}
    if name == "removed":

        @shop.job()
        def removed() -> None:
            shop.note("refund")

        t.jobs.replay(id)
        assert (shop.run(id), shop.calls) == ("cancelled", ["charge", "refund"])
