"""With tenants, every change, and every read by id, key or name, must choose its schema (V3)."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, BatchEnded, Context, Published, QueueTable, Signal
from rowlock.errors import WrongDatabase
from rowlock.testing import TestApp
from support.tenants import Shop

APPROVAL = Signal[bool]("approval")
STAGE = Published[str]("stage")


@pytest.fixture
def shop() -> Shop:
    return Shop(["acme"])


@pytest.fixture
def kit(shop: Shop) -> Iterator[TestApp]:
    @shop.app.job(name="done")
    def done(batch: BatchEnded) -> None: ...

    @shop.app.job(name="fan_out")
    def fan_out(ctx: Context, enters: bool) -> None:
        def enqueue_in_schema() -> None:
            with shop.app.in_schema(ctx.schema):
                shop.charge.enqueue(2)

        shop.charge.enqueue(1)
        with ThreadPoolExecutor() as pool:
            pool.submit(enqueue_in_schema if enters else lambda: shop.charge.enqueue(2)).result()

    with TestApp(shop.app) as made:
        yield made


@pytest.mark.parametrize(
    "call",
    [
        lambda shop: shop.charge.enqueue(7),
        lambda shop: shop.charge.using(schema=None).enqueue(7),
        lambda shop: shop.charge.enqueue_many([7]),
        lambda shop: shop.app.enqueue_many([shop.charge.using(schema="acme").prepare(7), shop.charge.prepare(8)]),
        lambda shop: shop.app.batch(then=shop.app.declared_jobs["done"]),
        lambda shop: shop.app.schedules.put("daily", shop.charge.prepare(7), "0 8 * * *"),
        lambda shop: shop.charge.using(key="order:7").signal(APPROVAL, True),
    ],
)
def test_a_call_without_a_schema_is_refused(shop: Shop, kit: TestApp, call: Callable[[Shop], Any]) -> None:
    with pytest.raises(WrongDatabase, match=r"names none.*app.in_schema\(None\)"):
        call(shop)
    assert not kit.jobs.list().items


@pytest.mark.parametrize(
    "change",
    [
        lambda app, job_id: app.jobs.cancel(job_id),
        lambda app, job_id: app.jobs.cancel(job="charge", key="order:7"),
        lambda app, job_id: app.jobs.purge(ids=[job_id]),
        lambda app, job_id: app.jobs.update(job_id, priority=1),
        lambda app, job_id: app.steps.signal(job_id, "approval", True),
        lambda app, job_id: app.steps.discard_signal(job_id, 1),
        lambda app, _: app.schedules.delete("daily"),
        lambda app, _: app.schedules.pause("daily"),
        lambda app, _: app.schedules.run("daily"),
        lambda app, _: app.queues.pause("billing"),
        lambda app, _: app.queues.resume("billing"),
        lambda app, _: app.limits.set("bank", concurrency=0),
        lambda app, _: app.limits.reset("bank"),
        lambda app, _: asyncio.run(app.queues.apause("billing")),
    ],
)
def test_a_change_without_a_schema_is_refused(shop: Shop, kit: TestApp, change: Callable[[App, int], Any]) -> None:
    with shop.app.in_schema(None):
        id = shop.charge.using(key="order:7").enqueue(7).id
        shop.app.schedules.put("daily", shop.charge.prepare(7), "0 8 * * *")

    def main_schema() -> object:
        return kit.jobs.list(), kit.schedules.list(), shop.app.queues.list(), kit.limits.list()

    before = main_schema()
    with pytest.raises(WrongDatabase, match=r"names none.* database="):
        change(shop.app, id)
    assert main_schema() == before
    assert shop.app.jobs.cancel(id, database="default") == "cancelled"


@pytest.mark.parametrize(
    "read",
    [
        lambda shop, job_id: shop.app.jobs.get(job_id),
        lambda shop, job_id: shop.app.jobs.get(job="shop.charge", key="order:7"),
        lambda shop, job_id: shop.app.jobs.list(key="order:7"),
        lambda shop, job_id: shop.app.jobs.list(batch=job_id),
        lambda shop, job_id: shop.app.jobs.payload(job_id),
        lambda shop, job_id: shop.app.jobs.result(job_id),
        lambda shop, job_id: shop.app.jobs.explain(job_id),
        lambda shop, job_id: shop.app.jobs.attempts(job_id),
        lambda shop, job_id: shop.app.steps.get(job_id),
        lambda shop, job_id: shop.app.batches.get(job_id),
        lambda shop, job_id: shop.app.schedules.get("daily"),
        lambda shop, job_id: shop.charge.result(job_id),
        lambda shop, job_id: shop.charge.wait_result(job_id, timeout=0),
        lambda shop, job_id: shop.charge.published(STAGE, id=job_id),
        lambda shop, job_id: asyncio.run(shop.app.jobs.aget(job_id)),
        lambda shop, job_id: asyncio.run(shop.app.jobs.alist(key="order:7")),
        lambda shop, job_id: asyncio.run(shop.charge.await_result(job_id, timeout=0)),
    ],
)
def test_a_read_without_a_schema_is_refused(shop: Shop, kit: TestApp, read: Callable[[Shop, int], Any]) -> None:
    with shop.app.in_schema(None):
        shop.charge.using(key="order:7").enqueue(7)
    kit.drain()
    id = shop.charge.using(schema="acme", key="order:7").enqueue(8).id
    with pytest.raises(WrongDatabase, match="names none"):
        read(shop, id)
    assert [shop.app.jobs.get(id, database=name).state for name in ("default", "acme")] == ["succeeded", "pending"]


def test_overviews_declared_schedules_and_the_kit_need_no_schema(shop: Shop) -> None:
    app = shop.app
    app.schedule("yearly", shop.charge.prepare(1), "@yearly")
    with TestApp(app) as kit:
        with app.in_schema(None):
            id = shop.charge.enqueue(7).id
        shop.charge.using(schema="acme").enqueue_many([8, 9])
        assert [each.id for each in app.jobs.list(state="pending").items] == [id]
        assert [each.count for each in app.jobs.counts()] == [1]
        assert (app.jobs.failures(), app.workers.list(), app.limits.list()) == ((), (), ())
        assert "billing" in [each.name for each in app.queues.list()]
        assert app.schedules.pause("yearly")
        assert [each.action for each in app.audit.list().items] == ["pause"]
        assert (len(kit.enqueued(shop.charge)), kit.steps(id)) == (1, {})


async def test_an_async_enqueue_without_a_schema_is_refused(shop: Shop, kit: TestApp) -> None:
    with pytest.raises(WrongDatabase, match="names none"):
        await shop.charge.aenqueue(7)


@pytest.mark.parametrize("schema", ["acme", None])
@pytest.mark.parametrize(("enters", "orders"), [(True, [1, 2]), (False, [1])])
def test_a_jobs_thread_must_enter_its_schema(
    shop: Shop, kit: TestApp, schema: str | None, enters: bool, orders: list[int]
) -> None:
    with shop.app.in_schema(schema):
        shop.app.declared_jobs["fan_out"].enqueue(enters)
    kit.drain()
    assert sorted(shop.charged) == [(schema, order) for order in orders]
    assert len(kit.failures) == (not enters)


def test_a_queue_tables_handler_enqueues_into_the_main_schema(shop: Shop) -> None:
    orders = sa.Table("orders", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))

    @shop.app.subscribe(QueueTable(orders, id="id", claim=AdvisoryLock("order-{id}")))
    def accept(row: dict[str, Any]) -> None:
        shop.charge.enqueue(row["id"])

    with TestApp(shop.app) as kit:
        with shop.app.databases["default"].begin() as conn:
            orders.create(conn, checkfirst=True)
            accept.insert(id=7, connection=conn)
        kit.drain()
    assert shop.charged == [(None, 7)]


def test_a_database_without_tenants_needs_no_schema() -> None:
    databases = {"default": {"url": {"env": "UNSET"}, "schemas": ["acme"]}, "audit": {"url": {"env": "UNSET"}}}
    app = App(settings={"database": databases})

    @app.job(database="audit", max_attempts=1, timeout=30)
    def note() -> None: ...

    with TestApp(app):
        assert note.enqueue().created
