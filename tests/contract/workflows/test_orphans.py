"""A child whose parents have all given up doesn't start, and isn't adopted (U11)."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Batch, Context, JobGroup
from rowlock.features.steps import cancelling
from rowlock.features.steps.compensator import Compensator
from rowlock.store.admin import orphans
from rowlock.testing import TestApp
from rowlock.worker.maintenance.expirer import Expirer
from rowlock.worker.maintenance.follow_up_dispatcher import FollowUpDispatcher
from rowlock.worker.maintenance.rescuer import Rescuer
from support.databases import Database
from support.shop import Shop, only_logic
from support.statements import all_statements
from support.waiting import wait_until

THE_READ = "parent_requests"


class Orders(Shop):
    """Orders whose last descendant ships. It waits in a paused queue, which stands for a backlog or a deploy."""

    def __init__(self, t: TestApp, engine: sa.Engine) -> None:
        super().__init__(t, engine)
        self.jobs = t.jobs

        @self.job(queue="warehouse", max_attempts=1)
        def ship(address: str) -> None:
            self.calls.append(address)

        @self.job()
        def refund() -> None:
            self.calls.append("refund")

        @self.job()
        def order(ctx: Context, address: str = "home", kind: str = "", depth: int = 0, key: str | None = None) -> None:
            if kind == "saga":
                ctx.add_compensation("refund", refund.prepare())
            if kind == "returnable":
                ctx.add_compensation("return", order.prepare("back"))
            if kind == "deadline":
                ctx.cancel_after("5m")
            below = order.prepare(address, depth=depth - 1, key=key)
            ctx.child("next", below if depth else ship.using(key=key).prepare(address))

        self.ship = ship
        self.order = order

    def place(self, *args: Any, **kwargs: Any) -> int:
        """Run an order until its last descendant waits for the warehouse."""
        self.t.app.queues.pause("warehouse")
        id = self.order.enqueue(*args, **kwargs).id
        self.t.drain()
        return id

    def open_warehouse(self) -> None:
        self.t.app.queues.resume("warehouse")
        self.t.drain()

    def shipments(self) -> list[tuple[str, int]]:
        """Return the state and the attempt count of each, oldest first."""
        return [(each.state, each.attempt) for each in reversed(self.jobs.list(job="ship").items)]


@pytest.fixture
def orders(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[Orders]:
    with TestApp(app_factory(JobGroup()), engine=engine) as t:
        yield Orders(t, engine)


@pytest.fixture
def names(database: Database, engine: sa.Engine) -> Iterator[list[str]]:
    """The names of two tenant schemas. On MySQL, they are global."""
    found = [f"{database.parsed.database}{each}" for each in "ab"]
    yield found
    with engine.begin() as conn:
        for name in found if engine.name != "postgresql" else ():
            conn.exec_driver_sql(f"DROP SCHEMA IF EXISTS `{name}`")


@contextmanager
def claims_first() -> Iterator[None]:
    """Let a worker's claims overtake the services that pass a cancel on."""

    async def idle(_: object) -> float:
        return 0.05

    with pytest.MonkeyPatch.context() as patch:
        for service in (FollowUpDispatcher, Compensator, Expirer, Rescuer):
            patch.setattr(service, "work", idle)
            patch.setattr(service, "catch_up", idle)
        yield


# --- an orphan doesn't start ----------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize("depth", [2, 0])
@pytest.mark.parametrize("end", ["cancel", "bulk", "saga", "force", "deadline"])
def test_a_child_does_not_start_before_the_cancel_has_reached_it(orders: Orders, end: str, depth: int) -> None:
    # contract: U11, U26
    id = orders.place(kind="saga" if end == "force" else end, depth=depth)
    orders.place("neighbour", depth=depth)
    if end == "deadline":
        orders.t.advance(minutes=5)
    elif end == "bulk":
        orders.jobs.cancel(ids=[id])
    else:
        orders.jobs.cancel(id, force=end == "force")

    with claims_first():
        orders.open_warehouse()
    assert orders.shipments() == [("cancelled", 0), ("succeeded", 1)]
    assert orders.run(id) == "cancelled"
    assert orders.calls == ["neighbour", *(["refund"] if end == "saga" else [])]
    assert orders.count("rowlock_job WHERE finished_at IS NULL") == 0


@pytest.mark.parametrize("depth", [0, 1])
def test_a_child_does_not_start_if_the_cancel_is_passed_on_during_its_check(
    orders: Orders, depth: int, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U11
    id = orders.place(depth=depth)
    orders.jobs.cancel(id)
    read = orphans._batches_of
    reads = count()

    def read_after_the_follow_up(conn: Any, db: Any, ids: Any) -> Any:
        if next(reads) == depth:  # this is the read that finds the cancelled job
            [parent] = cancelling.cancelled_parents(conn, db, [id])
            assert cancelling.cancel_children(conn, db, parent, 0).is_done
        return read(conn, db, ids)

    monkeypatch.setattr(orphans, "_batches_of", read_after_the_follow_up)
    with claims_first():
        orders.open_warehouse()
    assert orders.shipments() == [("cancelled", 0)]


@pytest.mark.rest
def test_a_real_worker_starts_no_child_that_was_cancelled_while_none_ran(orders: Orders) -> None:  # contract: U11
    ids = [orders.place(), orders.place(kind="saga"), orders.place(depth=1)]
    orders.jobs.cancel(ids=ids)
    orders.t.app.queues.resume("warehouse")
    with claims_first(), orders.t.worker():
        wait_until(lambda: orders.count("rowlock_job WHERE job = 'ship' AND finished_at IS NOT NULL") == 3)
    orders.t.drain()
    assert orders.calls == ["refund"]


def test_a_child_does_not_start_while_its_parent_still_runs_with_a_cancel_request(orders: Orders) -> None:
    # contract: U11
    id = orders.place()
    running = "state = 'running', hold = NULL, wait_key = '', run_at = created_at, token = 't'"
    orders.execute(f"UPDATE rowlock_job SET {running}, lease_expires_at = '2999-01-01 00:00:00.000000' WHERE id = {id}")
    assert orders.jobs.cancel(id) == "running"
    orders.open_warehouse()
    assert orders.shipments() == [("cancelled", 0)]


@pytest.mark.parametrize("how", ["cancel", "restart"])
def test_a_job_that_joins_the_batch_after_the_cancel_does_not_start(orders: Orders, how: str) -> None:  # contract: U11
    id = orders.place("first")
    [first] = orders.jobs.list(job="ship").items
    orders.execute(  # it runs in another worker
        "UPDATE rowlock_job SET state = 'running', token = 't', lease_expires_at = '2999-01-01 00:00:00.000000'"
        f" WHERE id = {first.id}"
    )
    orders.jobs.cancel(id)
    orders.t.drain()
    if how == "restart":
        orders.jobs.replay(id, restart=True)

    orders.ship.using(batch=Batch(first.batch_id, "default", first.id)).enqueue("late")  # this is its `ctx.batch`
    orders.open_warehouse()
    assert orders.calls == (["first"] if how == "restart" else [])


def test_a_cancelled_parent_is_kept_until_its_late_child_is_due(orders: Orders) -> None:  # contract: U11
    id = orders.place()
    [first] = orders.jobs.list(job="ship").items
    orders.jobs.cancel(id)
    with claims_first():
        orders.open_warehouse()
    orders.execute("UPDATE rowlock_batch SET ended_at = NULL")
    orders.execute("DELETE FROM rowlock_follow_up")
    orders.ship.using(batch=Batch(first.batch_id, "default", first.id), delay="30d").enqueue("late")
    unrelated = orders.ship.enqueue("elsewhere").id
    orders.jobs.cancel(unrelated)

    orders.t.advance(days=29)
    orders.t.sweep()
    assert orders.count(f"rowlock_job WHERE id = {unrelated}") == 0
    orders.t.advance(days=1)
    orders.t.drain()
    assert orders.calls == []
    orders.t.sweep()
    assert orders.count(f"rowlock_job WHERE id = {id}") == 0


@pytest.mark.sql
@pytest.mark.parametrize("key", [None, "ship:7"])
@pytest.mark.parametrize("depth", [0, 1])
def test_a_restart_cancels_the_earlier_children(orders: Orders, depth: int, key: str | None) -> None:  # contract: U11
    id = orders.place(depth=depth, key=key)
    orders.jobs.cancel(id)
    orders.jobs.replay(id, restart=True)
    assert orders.count("rowlock_job WHERE state = 'cancelled'") == 1
    orders.open_warehouse()
    assert orders.shipments() == [("cancelled", 0), ("succeeded", 1)]
    assert orders.jobs.get(id).state == "succeeded"


def test_a_replay_runs_the_grandchild_that_a_claim_has_cancelled(orders: Orders) -> None:  # contract: U11
    id = orders.place(depth=1)
    orders.jobs.cancel(id)
    orders.t.app.queues.pause("default")  # the job between them isn't claimed before the replay
    with claims_first():
        orders.open_warehouse()
        orders.jobs.replay(id)
    orders.t.app.queues.resume("default")
    assert (orders.run(id), orders.calls) == ("succeeded", ["home"])


# --- an orphan isn't adopted ----------------------------------------------------------------------------------------


@pytest.mark.sql
@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("kind", ["saga", "plain", "deadline"])
def test_an_edited_order_does_not_get_the_old_child(orders: Orders, kind: str, depth: int) -> None:  # contract: U11
    old = orders.place("old", kind, depth, key="ship:7")
    if kind == "deadline":
        orders.t.advance(minutes=5)
    else:
        orders.jobs.cancel(old)
    with claims_first():
        new = orders.place("new", key="ship:7")
    orders.open_warehouse()
    assert [each for each in orders.calls if each != "refund"] == ["new"]
    assert [orders.jobs.get(id).state for id in (old, new)] == ["cancelled", "succeeded"]


@pytest.mark.parametrize("has_request", [False, True])
def test_an_edited_order_waits_until_the_old_child_has_stopped(orders: Orders, has_request: bool) -> None:
    # contract: U11
    old = orders.place("old", key="ship:7")
    lease = "UPDATE rowlock_job SET state = 'running', token = 't', lease_expires_at = {} WHERE job = 'ship'"
    orders.execute(lease.format("'2999-01-01 00:00:00.000000'"))
    orders.jobs.cancel(old)
    if has_request:
        orders.t.drain()
    with claims_first():
        new = orders.place("new", key="ship:7")
        for _ in range(3):  # more often than it has attempts
            assert orders.run(new) == "pending"
    assert orders.count("rowlock_batch") == 1

    orders.execute(lease.format("created_at"))
    orders.open_warehouse()
    assert (orders.run(new), orders.calls) == ("succeeded", ["new"])


def test_an_order_does_not_adopt_an_independent_job_that_is_being_cancelled(orders: Orders) -> None:  # contract: U11
    old = orders.ship.using(key="ship:7").enqueue("old").id
    lease = f"UPDATE rowlock_job SET state = 'running', token = 't', lease_expires_at = {{}} WHERE id = {old}"
    orders.execute(lease.format("'2999-01-01 00:00:00.000000'"))
    orders.jobs.cancel(old)
    new = orders.place("new", key="ship:7")

    orders.execute(lease.format("created_at"))
    orders.open_warehouse()
    assert (orders.run(new), orders.calls) == ("succeeded", ["new"])


# --- a child that somebody wants still runs ---------------------------------------------------------------------------


@pytest.mark.parametrize("cancelled", [[0], [1], [0, 1]])
def test_a_shared_child_runs_while_one_parent_wants_it(orders: Orders, cancelled: list[int]) -> None:  # contract: U11
    parents = [orders.place(key="k"), orders.place(depth=1, key="k")]
    orders.jobs.cancel(ids=[parents[each] for each in cancelled])
    with claims_first():
        orders.open_warehouse()
    assert orders.shipments() == [("cancelled", 0) if len(cancelled) == 2 else ("succeeded", 1)]


def test_a_shared_child_that_succeeds_during_the_check_is_adopted(
    orders: Orders, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U11
    orders.place(key="parcel")
    find = orphans.find

    def succeed_first(conn: sa.Connection, db: Any, ids: Any, ignored_batch: int | None = None) -> Any:
        if ignored_batch is not None and ids:  # as if a worker had just settled it
            conn.exec_driver_sql(
                "UPDATE rowlock_job SET state = 'succeeded', finished_at = created_at WHERE job = 'ship'"
            )
        return find(conn, db, ids, ignored_batch)

    monkeypatch.setattr(orphans, "find", succeed_first)
    orders.place(key="parcel")
    assert orders.shipments() == [("succeeded", 0)]


def test_a_child_runs_while_a_batch_with_a_callback_wants_it(orders: Orders) -> None:  # contract: U11
    id = orders.place(key="k")
    with orders.t.app.batch(orders.day.prepare(1)) as batch:
        orders.ship.using(batch=batch, key="k").enqueue("other")
    orders.jobs.cancel(id)
    orders.open_warehouse()
    assert orders.calls == ["home", 1]


def test_an_independent_job_with_a_childs_key_runs(orders: Orders) -> None:  # contract: U11
    orders.t.app.queues.pause("warehouse")
    with orders.t.app.batch(orders.day.prepare(1)) as batch:
        orders.ship.using(batch=batch, key="k").enqueue("independent")
    orders.execute("UPDATE rowlock_batch SET ended_at = created_at")  # only the order waits for it now
    orders.jobs.cancel(orders.place(key="k"))
    with claims_first():
        orders.open_warehouse()
    assert orders.calls == ["independent"]


def test_a_child_that_is_replayed_alone_can_be_adopted(orders: Orders) -> None:  # contract: U11
    orders.jobs.cancel(orders.place("alone", key="k"))
    orders.t.drain()
    orders.jobs.replay(job="ship", state="cancelled")
    other = orders.place("other", key="k")
    orders.open_warehouse()
    assert (orders.calls, orders.jobs.get(other).state) == (["alone"], "succeeded")


def test_a_dead_child_that_is_replayed_alone_runs_after_its_parents_cancel(orders: Orders) -> None:  # contract: U11
    id = orders.place()
    orders.execute("UPDATE rowlock_job SET state = 'dead', finished_at = created_at WHERE job = 'ship'")
    orders.t.app.queues.pause("default")
    orders.t.drain()  # this ends the batch
    orders.jobs.cancel(id)
    orders.jobs.replay(job="ship")
    with claims_first():
        orders.open_warehouse()
    assert orders.calls == ["home"]


@pytest.mark.parametrize("is_open", [False, True])
def test_a_child_that_is_replayed_alone_runs(orders: Orders, is_open: bool) -> None:  # contract: U11
    orders.jobs.cancel(orders.place())
    orders.t.drain()
    orders.jobs.replay(job="ship", state="cancelled")
    if is_open:  # as if a sibling were still stopping
        orders.execute("UPDATE rowlock_batch SET ended_at = NULL")
    orders.open_warehouse()
    assert orders.calls == ["home"]


def test_the_children_of_a_compensation_run(orders: Orders) -> None:  # contract: U11, U20
    id = orders.place(kind="returnable")
    orders.jobs.cancel(id)
    orders.open_warehouse()
    assert (orders.calls, orders.jobs.get(id).state) == (["back"], "cancelled")


@pytest.mark.parametrize("of", ["child", "parent"])
def test_a_child_runs_past_a_point_of_no_return(orders: Orders, of: str) -> None:  # contract: U11, U25
    id = orders.place(depth=1)
    past_point = "job = 'ship'" if of == "child" else f"job = 'order' AND id <> {id}"
    orders.execute(f"UPDATE rowlock_job SET compensation = 'past_point' WHERE {past_point}")
    orders.jobs.cancel(id)
    if of == "parent":  # a request that has lost the race against the point
        request = f"SELECT id, created_at FROM rowlock_job WHERE {past_point}"
        orders.execute(f"INSERT INTO rowlock_cancel (job_id, asked_at) {request}")
    with claims_first():
        orders.open_warehouse()
    assert orders.calls == ["home"]


def test_a_child_runs_if_a_blocked_sibling_postpones_the_deadline(orders: Orders) -> None:  # contract: U11, U26
    orders.place(kind="deadline")
    [first] = orders.jobs.list(job="ship").items
    blocked = orders.day.using(batch=Batch(first.batch_id, "default", first.id)).enqueue(1).id
    orders.execute(f"UPDATE rowlock_job SET state = 'blocked', finished_at = created_at WHERE id = {blocked}")
    orders.t.advance(minutes=5)
    with claims_first():
        orders.open_warehouse()
    assert orders.calls == ["home"]


@pytest.mark.parametrize("is_purged", [False, True])
def test_the_child_of_a_dead_or_purged_parent_runs(orders: Orders, is_purged: bool) -> None:  # contract: U11
    id = orders.place()
    dead = "state = 'dead', hold = NULL, wait_key = '', run_at = created_at, finished_at = created_at"
    orders.execute(f"UPDATE rowlock_job SET {dead} WHERE id = {id}")
    if is_purged:
        orders.jobs.purge(id)
    orders.open_warehouse()
    assert orders.calls == ["home"]


@pytest.mark.rest
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V3: SQLite has no schemas")
def test_each_tenant_has_its_own_parents(app_factory: Callable[..., App], database: Database, names: list[str]) -> None:
    # contract: U11, V3
    app = app_factory(migrate=False, settings={"database": {"default": {"url": database.url, "schemas": names}}})
    shipped: list[str | None] = []

    @app.job(name="ship", max_attempts=1, timeout=30, queue="warehouse")
    def ship(ctx: Context) -> None:
        shipped.append(ctx.schema)

    @app.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.child("ship", ship.prepare())

    app.migrate()
    [id] = {order.using(schema=name).enqueue().id for name in names}
    app.run_burst(queues=["default"])
    with app.in_schema(names[0]):
        app.jobs.cancel(id)
    with claims_first():
        app.run_burst(queues=["warehouse"])
    assert shipped == [names[1]]


# --- the read ---------------------------------------------------------------------------------------------------------


def test_only_the_members_of_a_batch_cost_a_statement(orders: Orders, database: Database) -> None:  # contract: U11
    def reads(call: Any) -> int:
        orders.t.app.enqueue_many([call])
        with all_statements(database) as statements:
            orders.t.drain()
        return sum(THE_READ in each for each in statements)

    assert (reads(orders.day.prepare(1)), reads(orders.order.prepare())) == (0, 1)


@only_logic
def test_a_deep_workflow_reads_only_the_nearest_ancestors(
    orders: Orders, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U11
    monkeypatch.setattr(orphans, "MAX_GENERATIONS", 2)
    orders.place(depth=4)
    orders.t.app.queues.pause("default")
    with all_statements(database) as statements:
        orders.open_warehouse()
    assert (orders.calls, sum(THE_READ in each for each in statements)) == (["home"], 2)


@pytest.mark.sql
def test_a_failed_read_neither_starts_nor_loses_a_child(orders: Orders, caplog: pytest.LogCaptureFixture) -> None:
    # contract: U11
    def break_the_read(_conn: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return statement.replace("m.added_by_id, j.state", "m.no_such_column"), parameters

    id = orders.place("wanted")
    orders.jobs.cancel(orders.place("unwanted"))
    orders.ship.enqueue("plain")
    sa.event.listen(sa.Engine, "before_cursor_execute", break_the_read, retval=True)
    try:
        with claims_first(), caplog.at_level(logging.WARNING, "rowlock"):
            orders.open_warehouse()
            orders.run(id, rounds=12)  # more often than a shutdown may requeue a job for free
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", break_the_read)
    assert orders.shipments() == [("pending", 0), ("pending", 0), ("succeeded", 1)]
    assert "can't check whether the parents" in caplog.text

    assert (orders.run(id), orders.calls) == ("succeeded", ["plain", "wanted"])
