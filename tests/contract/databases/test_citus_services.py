"""Each background service works with Citus's statements and the real clock. A test's clock changes the SQL (V5)."""

import asyncio
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead
from rowlock.features.retention import sweeper
from rowlock.store import schema
from rowlock.worker import tenant_worker
from rowlock.worker.background_service import Service
from support import citus
from support.databases import Database
from support.live import Live
from support.queue_tables import FORMS, Queue
from support.waiting import wait_until_async

pytestmark = [pytest.mark.core, pytest.mark.rest, pytest.mark.databases("postgresql", reason="V5: Citus extends it")]
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def _imitated(citus_mode: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    if citus_mode is None:
        citus.imitate(monkeypatch)


def services(base: type = Service) -> Iterator[type]:
    for cls in base.__subclasses__():
        if cls.__module__.startswith("rowlock."):
            yield cls
            yield from services(cls)


@pytest.fixture
def idle(monkeypatch: pytest.MonkeyPatch) -> set[type]:
    """The services that haven't completed a round yet."""
    left = set(services())

    def watch(cls: type[Service]) -> None:
        work = cls.work

        async def watched(self: Service) -> float:
            pause_s = await work(self)
            left.discard(cls)
            return pause_s

        monkeypatch.setattr(cls, "work", watched)

    for cls in left:
        watch(cls)
    return left


async def test_each_service_runs(
    app_factory: Callable[..., App], database: Database, idle: set[type], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: V5
    monkeypatch.setattr(sweeper, "FIRST_PAUSE_S", 0)
    live = Live(app_factory, database).check_leases_often()
    usual = {"max_attempts": 2, "timeout": 60}

    @live.jobs.job(**usual)
    async def plain() -> None: ...

    @live.jobs.job(**usual, lock="one", ordered=True)
    async def in_turn() -> None: ...

    @live.jobs.job(**usual)
    async def cancelled(ctx: Context) -> None:
        await live.app.jobs.acancel(ctx.id)
        await asyncio.Event().wait()

    @live.jobs.job(**usual)
    async def saga(ctx: Context) -> Dead:
        await ctx.aadd_compensation("undo", plain.prepare())
        await ctx.achild("part", plain.prepare())
        return Dead("declined")

    live.app.schedule("tick", plain.prepare(), "* * * * *")
    queues = [Queue(live, form, "attempt", name=f"mail_{number}") for number, form in enumerate(FORMS)]
    for number, queue in enumerate(queues):
        dead_letter = queue.letters(f"failed_{number}")
        queue.subscribe(dead_letter=dead_letter, **usual)(send)
        queue.add("new", attempt=1)
        queue.add("exhausted", attempt=3)
    old, crashed, expired = plain.enqueue_many([None] * 3)
    live.change(old, state="succeeded", created_at=LONG_AGO, run_at=LONG_AGO, finished_at=LONG_AGO)
    live.change(crashed, state="running", attempt=1, token="gone", lease_expires_at=LONG_AGO)
    live.change(expired, expires_at=LONG_AGO)
    ends = [
        (crashed, "succeeded"),
        (expired, "cancelled"),
        (plain.using(key="k", debounce=0.05).enqueue(), "succeeded"),
        (in_turn.enqueue_many([None] * 2)[-1], "succeeded"),
        (cancelled.enqueue(), "cancelled"),
        (saga.enqueue(), "dead"),
    ]
    async with live.worker():
        for job, state in ends:
            assert (await live.ended(job, timeout=60)).state == state
        for queue in queues:
            await queue.until_empty()
        await wait_until_async(lambda: old.id not in {row.id for row in live.rows()})
        await wait_until_async(lambda: idle <= OF_TENANTS, what=lambda: str(idle))


async def send(body: str) -> None: ...


OF_TENANTS = {tenant_worker.TenantPoller, tenant_worker.GroupPoller}


async def test_the_pollers_of_tenants_run(app_factory: Callable[..., App], database: Database, idle: set[type]) -> None:
    # contract: V5
    entry = {"url": database.url, "schema": "jobs", "schemas": ["acme"]}
    app = app_factory(migrate=False, settings={"database": {"default": entry}})

    @app.job(max_attempts=1, timeout=60)
    async def plain() -> None: ...

    app.migrate()
    async with app.worker():
        await wait_until_async(lambda: idle.isdisjoint(OF_TENANTS), what=lambda: str(idle))
    await app.aclose()


def test_the_imitation_refuses_a_clock_inside_case_or_coalesce(monkeypatch: pytest.MonkeyPatch) -> None:
    citus.imitate(monkeypatch)
    sa.text("UPDATE t SET a = coalesce(a, (1)), b = CASE WHEN c THEN 1 END, d = (statement_timestamp())")
    with pytest.raises(AssertionError):
        sa.text("DELETE FROM t WHERE CASE WHEN a THEN (b < statement_timestamp()) END")
    with pytest.raises(AssertionError):
        schema.sweep.update().values(next_at=sa.func.coalesce(schema.sweep.c.next_at, sa.func.now())).compile()
