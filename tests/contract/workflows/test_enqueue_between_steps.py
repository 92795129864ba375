"""A wake-up leaves out a saved enqueue, signal or cancel. It repeats other writes, so a warning reports them (U27)."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Lease, QueueTable, Signal
from rowlock.testing import TestApp
from support.shop import Shop, only_logic, open_shop
from support.writes import Writes

shop = pytest.fixture(open_shop)
approval = Signal[None]("approval")


@pytest.fixture
def payout(shop: Shop) -> Any:
    @shop.job()
    def payout(order: int = 7) -> None:
        shop.note("payout")

    return payout


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if "outside of a step" in each.getMessage()]


@only_logic
@pytest.mark.parametrize("how", ["plain", "with a key", "debounced", "many"])
def test_an_enqueue_before_a_wait_happens_once(
    shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, how: str
) -> None:  # contract: U27
    options = {"with a key": {"key": "7"}, "debounced": {"key": "7", "debounce": "1s"}}.get(how, {})

    @shop.job()
    def sale(ctx: Context) -> None:
        payout.enqueue_many([7]) if how == "many" else payout.using(**options).enqueue()
        ctx.sleep("delivery", "1m")
        ctx.sleep("review", "1m")

    assert (shop.run(sale.enqueue().id, 3), shop.calls, warnings(caplog)) == ("succeeded", ["payout"], [])


@only_logic
@pytest.mark.parametrize("how", ["empty batch", "in finally"])
def test_an_enqueue_that_repeats_is_reported_once(
    shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, how: str
) -> None:  # contract: U27
    @shop.job()
    def sale(ctx: Context) -> None:
        if how == "empty batch":
            with shop.t.app.batch(then=payout):
                pass
        try:
            ctx.sleep("delivery", "1m")
            ctx.sleep("review", "1m")
        finally:
            if how == "in finally":
                payout.enqueue()

    sale.enqueue()
    assert shop.run(sale.enqueue().id, 3) == "succeeded"
    [warning] = warnings(caplog)
    assert "'sale' enqueued 'payout'" in warning
    assert "ctx.transaction(" in warning
    with pytest.warns(RuntimeWarning, match="'sale' enqueued 'payout'"):
        shop.t.check_failures()


@pytest.mark.parametrize("how", ["directly", "in a task", "on a thread"])
def test_each_async_job_is_reported(shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, how: str) -> None:
    # contract: U27
    async def sale(ctx: Context) -> None:
        await ctx.astep("charge", list)
        try:
            await (
                ctx.achild("day", shop.day.prepare(1)) if ctx.job == "a" else ctx.await_signal("w", approval, timeout=9)
            )
        finally:
            enqueue = asyncio.to_thread(payout.enqueue) if how == "on a thread" else payout.aenqueue()
            await (asyncio.create_task(enqueue) if how == "in a task" else enqueue)

    for name in "ab":
        shop.job(name=name)(sale).enqueue()
    shop.t.drain()
    assert ["ctx.atransaction(" in each and "async def" in each for each in warnings(caplog)] == [True, True]
    with pytest.warns(RuntimeWarning) as emitted:
        shop.t.check_failures()
    assert [str(each.message) for each in emitted] == warnings(caplog)


@only_logic
@pytest.mark.parametrize("is_live", [False, True])
def test_the_kits_warning_breaks_no_handler(shop: Shop, payout: Any, is_live: bool) -> None:  # contract: U27, X1
    @shop.job()
    def sale(ctx: Context) -> None:
        with shop.t.app.batch(then=payout):
            pass
        ctx.sleep("delivery", "1d")

    with shop.t.worker() if is_live else nullcontext():
        sale.enqueue()
    shop.t.drain()
    assert (shop.calls, shop.t.failures) == (["payout"], [])
    with pytest.raises(RuntimeWarning, match="outside of a step"):  # warnings are errors here
        shop.t.check_failures()


@pytest.mark.parametrize("is_async", [False, True])
def test_an_enqueue_that_no_wait_repeats_is_not_reported(
    shop: Shop, payout: Any, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:  # contract: U27
    def sale(ctx: Context) -> None:
        ctx.add_compensation("undo", payout.prepare())
        ctx.step("in a step", payout.enqueue)
        ctx.transaction("in a transaction", payout.enqueue, 7)
        ctx.child("child", payout.prepare())
        ctx.sleep("delivery", "1m")
        payout.enqueue()
        ctx.sleep("no wait", 0)

    async def asale(ctx: Context) -> None:
        on_thread = ctx.astep("b", asyncio.to_thread, lambda: payout.enqueue().id)
        await asyncio.gather(ctx.astep("a", payout.aenqueue), on_thread)
        await ctx.achildren("children", [payout.prepare()])
        await ctx.atransaction("in a transaction", payout.aenqueue, 7)
        await ctx.asleep("delivery", "1m")

    id = shop.job()(asale if is_async else sale).enqueue().id
    assert (shop.run(id, 2), shop.calls, warnings(caplog)) == ("succeeded", ["payout"] * 4, [])


@pytest.mark.parametrize("how", ["plain", "async", "dedupe", "in a step"])
def test_a_signal_before_a_wait_is_sent_once(shop: Shop, how: str) -> None:  # contract: U27
    @shop.job()
    def payout(ctx: Context) -> None:
        for n in range(9):
            ctx.wait_signal(f"approval:{n}", approval, timeout="1d")
            ctx.step(f"pay:{n}", shop.note, "payout")

    id = payout.enqueue().id

    def send() -> None:
        payout.signal(approval, None, id=id, dedupe="sale:7" if how == "dedupe" else None)

    def sale(ctx: Context) -> None:
        ctx.transaction("approve", send) if how == "in a step" else send()
        shop.t.app.jobs.cancel(id, dry_run=True)
        ctx.sleep("delivery", "1m")
        ctx.sleep("review", "1m")

    async def asale(ctx: Context) -> None:
        await payout.asignal(approval, None, id=id)
        await ctx.asleep("delivery", "1m")
        await ctx.asleep("review", "1m")

    assert shop.run(shop.job()(asale if how == "async" else sale).enqueue().id, 3) == "succeeded"
    assert len(shop.calls) == 1
    shop.t.check_failures()  # a warning would be an error here


@only_logic
@pytest.mark.rest
def test_every_write_that_repeats_is_reported(app_factory: Callable[..., App], database_url: str) -> None:
    # contract: U27
    app = app_factory(settings={"database": {"default": {"url": database_url}}})
    writes = Writes(app)

    def sale(ctx: Context, write: str) -> None:
        try:
            ctx.sleep("delivery", "1d")
        finally:  # here, an enqueue or a signal isn't saved either
            writes.call(write)

    job = app.job(name="sale", max_attempts=1, timeout=30)(sale)
    with TestApp(app, engine=database_url) as t:
        t._begin_schedules = AsyncMock()  # it would refuse the schedule that waits to be accepted
        writes.prepare()
        for name in writes.rows:
            job.enqueue(name)
            t.drain(job=job, schedules=False)
            with pytest.warns(RuntimeWarning, match="outside of a step"):
                t.check_failures()


@only_logic
def test_a_queue_tables_insert_is_reported(shop: Shop) -> None:  # contract: U27
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text), sa.Column("until", sa.DateTime)
    table = sa.Table("mail", sa.MetaData(), *columns)
    table.create(shop.engine)

    @shop.t.app.subscribe(QueueTable(table, id="id", payload="body", lease="until", claim=Lease()))
    def mail(body: str) -> None: ...

    @shop.job()
    def sale(ctx: Context) -> None:
        with shop.engine.begin() as conn:
            mail.insert("thanks", connection=conn)
        ctx.sleep("delivery", "1d")

    shop.run(sale.enqueue().id)
    with pytest.warns(RuntimeWarning, match="'sale' inserted a row"):
        shop.t.check_failures()
