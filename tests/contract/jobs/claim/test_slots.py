"""Slots and connections of a worker that serves queues of every claim form at once (C8, K5, H2, M1)."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup, State
from support.databases import Database
from support.live import Live
from support.queue_tables import Queue
from support.waiting import wait_until, wait_until_async

SLOTS = {"leased": 2, "charges": 2, "locked": 3, "keyed": 3}
ON_SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C1: SQLite has no row locks")


class Busy:
    """Every slot of these can be in flight at the same moment, until `go`."""

    def __init__(self, app_factory: Callable[..., App], database: Database, pool: int | None = None) -> None:
        self.live = live = Live(app_factory, database, pool=pool)
        self.at_work = Counter[str]()
        self.go = asyncio.Event()
        for name in ("leased", "charges"):
            live.app.queue(name, workers=SLOTS[name])

        @live.jobs.job(max_attempts=3, timeout=60, queue="leased")
        async def waits(ctx: Context) -> None:
            self.at_work[ctx.queue] += 1
            await self.go.wait()

        @live.jobs.job(max_attempts=3, timeout=60, transactional=True, queue="charges")
        def charge(ctx: Context) -> None:
            self.at_work[ctx.queue] += 1
            wait_until(self.go.is_set)

        self.waits: Any = waits
        self.charge: Any = charge
        self.locked = self._rows("row lock", "locked")
        self.keyed = self._rows("advisory", "keyed")

    def _rows(self, form: str, name: str) -> Queue:
        rows = Queue(self.live, form, name=name)

        @rows.subscribe(workers=SLOTS[name])
        async def handle(_body: str) -> None:
            self.at_work[name] += 1
            await self.go.wait()

        return rows


@ON_SERVERS
@pytest.mark.foundation("A row under a lock needs a connection, and one more stays free. A lease needs none")
async def test_a_pool_of_the_needed_size_is_enough_with_every_slot_in_use(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: C8, H2, K5
    busy = Busy(app_factory, database, pool=sum(SLOTS.values()) - SLOTS["leased"] + 2 + 2)
    live = busy.live
    records = [job.enqueue() for job in (busy.waits, busy.charge) for _ in range(4)]
    for rows in (busy.locked, busy.keyed):
        rows.add(*"abcd")
    async with live.worker():
        await wait_until_async(lambda: busy.at_work == SLOTS, what=lambda: f"{busy.at_work}")
        metrics = live.app.metrics()
        for name, slots in SLOTS.items():
            running = metrics["rowlock_running"].value(queue=name), metrics["rowlock_slots"].value(queue=name)
            assert running == (slots, slots)
        assert await live.app.jobs.acancel(records[0].id) is State.RUNNING  # a connection is still free
        await live.ended(records[0])
        busy.go.set()
        for record in records[1:]:
            assert (await live.ended(record)).attempt == 1
        for rows in (busy.locked, busy.keyed):
            await rows.until_empty()
        await wait_until_async(lambda: live.app.metrics()["rowlock_running"].value() == 0)


@ON_SERVERS
async def test_a_worker_serves_only_the_given_queues_and_subscriptions(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: M1, K1
    busy = Busy(app_factory, database)
    busy.go.set()
    live = busy.live
    leased = busy.waits.enqueue()
    for rows in (busy.locked, busy.keyed):
        rows.add("a")
    async with live.worker(queues=["leased"]):
        await live.ended(leased)
    assert [len(rows.rows()) for rows in (busy.locked, busy.keyed)] == [1, 1]
    leased = busy.waits.enqueue()
    async with live.worker(queues=["locked"]):
        await busy.locked.until_empty()
    assert (len(busy.keyed.rows()), live.row(leased).state) == (1, "pending")
    async with live.worker(queues=["leased", "keyed"]):
        await live.ended(leased)
        await busy.keyed.until_empty()


@ON_SERVERS
async def test_a_given_engine_with_a_small_pool_has_room_for_every_slot(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: C8
    engine = sa.create_engine(database.sync_url, pool_size=1, max_overflow=0)
    jobs = JobGroup()
    app = app_factory(jobs, url=engine)
    app.queue("q", workers=4)
    at_work = set[int]()

    @jobs.job(max_attempts=1, timeout=60, queue="q", transactional=True)
    async def job(ctx: Context) -> None:
        at_work.add(ctx.id)
        await wait_until_async(lambda: len(at_work) == 4)

    with engine.connect():  # the application holds the pool's only connection
        records = [job.enqueue() for _ in range(4)]
        async with app.worker():
            await wait_until_async(lambda: all(app.jobs.get(each.id).state == "succeeded" for each in records))
    await app.aclose()
    engine.dispose()


@pytest.mark.rest
@pytest.mark.databases("sqlite", reason="C2: only here are transactional jobs claimed apart from the others")
async def test_a_backlog_does_not_starve_transactional_jobs(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: C2
    live = Live(app_factory, database, workers=1)

    @live.jobs.job(max_attempts=1, timeout=30)
    async def endless() -> None:
        await endless.aenqueue()

    @live.jobs.job(max_attempts=1, timeout=30, transactional=True)
    def urgent() -> None: ...

    made = urgent.using(priority=0).enqueue()
    endless.enqueue()
    async with live.worker():
        assert (await live.ended(made)).state == "succeeded"
