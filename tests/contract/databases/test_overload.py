"""A slow, silent or full server, and callers that fill their pool."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from math import inf
from typing import Any
from unittest.mock import Mock

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from rowlock import App, QueueTable, RowLock
from rowlock.worker import lease_renewer
from rowlock.worker.maintenance import poller
from rowlock.worker.monitoring import outage
from rowlock.worker.process.serve import workers
from support import pooler
from support.databases import Database
from support.proxy import Proxy
from support.races import Blocker
from support.urls import async_url, sync_url
from support.waiting import wait_until_async, work_for

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no server")
TARGETS: dict[str, Callable[[str], Any]] = {
    "url": str,
    "sync": lambda url: sa.create_engine(sync_url(url), poolclass=sa.NullPool),
    "async": lambda url: create_async_engine(async_url(url), pool_pre_ping=True),
}
QUEUES = [f"q{n}" for n in range(8)]


class Program:
    def __init__(self, target: Any, **job: Any) -> None:
        settings = {"job": {"poll_ms": 50, "queues": dict.fromkeys(QUEUES, 2), **job}, "runtime": {"shutdown_ms": 1000}}
        self.app = App(target, settings=settings, max_attempts=1, timeout=120)
        self.db = self.app.databases["default"]
        self.ran: list[str] = []

        @self.app.job(name="note")
        async def note(text: str) -> None:
            self.ran.append(text)
            if text == "long":
                await asyncio.Event().wait()

        self.note = note

    def subscribe(self, engine: sa.Engine) -> sa.Table:
        table = sa.Table("outbox", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
        table.create(engine)

        @self.app.subscribe(QueueTable(table, id="id", claim=RowLock()))
        async def send() -> None:
            self.ran.append("row")

        return table

    def service(self, name: str) -> Any:
        [worker] = workers(self.app)[0].database_workers
        services: list[Any] = [*worker._tasks, *worker.renewal_services]
        return next(each for each in services if each.health.beat.name == name)


@pytest.fixture
def web(migrated_database: Database) -> Iterator[Program]:
    yield (program := Program(migrated_database.url))
    program.app.close()


async def until_state(web: Program, id: int, state: str) -> None:
    await wait_until_async(lambda: web.app.jobs.get(id).state == state)


@pytest.mark.rest
@pytest.mark.parametrize("how", [*TARGETS, "pooler"])
async def test_a_slow_server_gets_six_logins(web: Program, database: Database, how: str) -> None:  # contract: C8 K2
    if how == "pooler":
        if database.dialect != "postgresql":
            pytest.skip("only PostgreSQL has PgBouncer")
        pooler.require()
    for queue in QUEUES:
        web.note.using(queue=queue).enqueue_many(["short"] * 12)
    web.app.close()
    with ExitStack() as stack:
        url = stack.enter_context(pooler.pooled(database)) if how == "pooler" else database.url
        proxy = stack.enter_context(Proxy(url))
        program = Program(TARGETS.get(how, str)(proxy.url))
        async with program.app.worker():
            proxy.request_rate, proxy.logins = 150, 0
            await wait_until_async(lambda: len(program.ran) == 12 * len(QUEUES), 60)
            assert proxy.connections <= 6
            assert proxy.logins <= 6
            proxy.request_rate = inf
        await program.app.aclose()


@pytest.mark.rest
async def test_no_service_polls_while_the_shared_poll_is_late(proxy: Proxy, engine: sa.Engine) -> None:  # contract: K3
    program, proxy.reads_prepared = Program(proxy.url, poll_ms=250), True
    program.subscribe(engine)
    async with program.app.worker():
        fetchers, skipped, polls = [program.service(f"claim:{queue}") for queue in QUEUES], set[Any](), list[Any]()
        for each in fetchers:
            each.skipped_round = lambda _, each=each: skipped.add(each)
        await wait_until_async(lambda: len(skipped) == len(QUEUES))
        proxy.after(b"probe0")
        await proxy.cut.wait_async()
        fetchers = workers(program.app)[0].database_workers[0].fetchers  # with the queue table's
        for each in fetchers:
            each.health.beat.note_wait = Mock()
        waits = [each.health.beat.note_wait for each in fetchers]
        await wait_until_async(lambda: all(each.called for each in waits))
        for each in fetchers:
            each.claimer.peek = lambda peek=each.claimer.peek: polls.append(peek) or peek()
        await wait_until_async(lambda: all(each.call_count > 4 for each in waits))
        assert not polls
    await program.app.aclose()


@pytest.mark.rest
async def test_a_queue_table_is_served_although_each_shared_poll_is_late(
    web: Program, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: K3
    monkeypatch.setattr(poller, "LATE_S", 0.0)
    monkeypatch.setattr(poller, "RETRY_S", inf)
    table = web.subscribe(engine)
    async with web.app.worker():
        await wait_until_async(web.service("poller").is_late)
        await work_for(1)
        with engine.begin() as conn:
            conn.execute(table.insert().values(id=1))
        await wait_until_async(lambda: web.ran)
    await web.app.aclose()


@pytest.mark.parametrize("how", TARGETS)
async def test_callers_cannot_starve_the_worker(web: Program, database: Database, how: str) -> None:  # contract: C8
    program, done, taken = Program(TARGETS[how](database.url)), asyncio.Event(), list[Any]()

    @program.app.job(name="fan_out")
    async def fan_out() -> None:
        calls = (program.db.aread(lambda conn, _: taken.append(conn) or await_only(done.wait())) for _ in range(20))
        await asyncio.gather(*calls, return_exceptions=True)

    async with program.app.worker():
        try:
            fan_out.enqueue()
            await wait_until_async(lambda: len(taken) == 15)
            await until_state(web, web.note.enqueue("short").id, "succeeded")
        finally:
            done.set()
    await program.app.aclose()


@pytest.mark.rest
@pytest.mark.parametrize("how", TARGETS)
async def test_a_full_server_costs_no_lease(web: Program, proxy: Proxy, how: str) -> None:  # contract: L4 C8
    program, proxy.max_connections = Program(TARGETS[how](proxy.url), lease_ms=6000), 2
    async with program.app.worker():
        id = web.note.enqueue("long").id
        await wait_until_async(lambda: program.ran)
        proxy.max_connections = 0
        [attempt] = program.service("renewer").held.values()
        claimed_at = attempt.renewed_at
        await wait_until_async(lambda: attempt.renewed_at > claimed_at)
        for queue in QUEUES:
            await until_state(web, web.note.using(queue=queue).enqueue("short").id, "succeeded")
        web.app.jobs.cancel(id)
        await until_state(web, id, "cancelled")
    await program.app.aclose()


@pytest.mark.rest
async def test_nothing_is_claimed_without_the_connection_for_renewals(web: Program, database: Database) -> None:
    # contract: L4
    engine, loop, refused = create_async_engine(async_url(database.url)), asyncio.get_running_loop(), list[Any]()

    @sa.event.listens_for(engine.sync_engine, "do_connect")
    def refuse_other_threads(*_: Any) -> None:
        if asyncio.get_running_loop() is not loop and len(refused) < 5:
            refused.append(list(program.ran))
            raise ConnectionRefusedError

    program = Program(engine)
    program.db.notify = False
    id = web.note.enqueue("short").id
    async with program.app.worker():
        await until_state(web, id, "succeeded")
        assert refused == [[]] * 5
    await program.app.aclose()


@pytest.mark.rest
async def test_a_replaced_connection_for_renewals_counts_once_it_has_answered(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: L4
    program = Program(proxy.url)
    was_connected: list[bool] = []
    async with program.app.worker():
        renewer = program.service("renewer")
        await wait_until_async(renewer.is_connected)
        monkeypatch.setattr(lease_renewer, "warm_up", lambda *_: was_connected.append(renewer.is_connected()))
        proxy.mode("reset")
        await wait_until_async(lambda: renewer.health.is_failing and not renewer.is_connected())
        was_connected.clear()
        proxy.mode("pass")
        await wait_until_async(lambda: was_connected and renewer.is_connected())
    assert was_connected[0] is False
    await program.app.aclose()


@pytest.mark.rest
async def test_other_timeouts_do_not_prolong_the_first_login_for_renewals(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: L4
    """A claim that was sent just before may still bring a job, whose lease must outlast a login that hangs."""
    program = Program(proxy.url)
    login_timeouts: list[float] = []

    @program.app.job(name="unused", timeout=1, lease=15)  # a third of the shortest lease is a timeout, too
    async def unused() -> None: ...

    async with program.app.worker():
        renewer = program.service("renewer")
        await wait_until_async(renewer.is_connected)
        query = renewer.query

        async def record_logins(statement: Any, seconds: float) -> Any:
            if not renewer.is_connected():
                login_timeouts.append(seconds)
            return await query(statement, seconds)

        monkeypatch.setattr(renewer, "query", record_logins)
        renewer.health.timeout_s = outage.MAX_TIMEOUT_S
        proxy.mode("reset")
        await wait_until_async(lambda: login_timeouts)
        proxy.mode("pass")
    assert login_timeouts[0] == outage.FIRST_TIMEOUT_S
    await program.app.aclose()


@pytest.mark.rest
async def test_the_connection_for_renewals_opens_although_its_login_outlasts_the_first_timeout(
    web: Program, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: L4 K2
    monkeypatch.setattr(outage, "FIRST_TIMEOUT_S", 1.0)
    engine = create_async_engine(async_url(database.url))
    loop = asyncio.get_running_loop()

    @sa.event.listens_for(engine.sync_engine, "do_connect")
    def delay_other_threads(*_: Any) -> None:
        if asyncio.get_running_loop() is not loop:
            await_only(work_for(1.5))

    program = Program(engine)
    program.db.notify = False

    @program.app.job(name="unused", timeout=0.1, lease=0.6)  # a third of the shortest lease is a timeout, too
    async def unused() -> None: ...

    id = web.note.enqueue("short").id
    async with program.app.worker():
        await until_state(web, id, "succeeded")
    await program.app.aclose()


@pytest.mark.rest
@pytest.mark.parametrize("how", TARGETS)
async def test_a_worker_replaces_connections_that_all_go_silent(
    web: Program, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:  # contract: K2
    monkeypatch.setattr(outage, "FIRST_TIMEOUT_S", 2.0)
    program = Program(TARGETS[how](proxy.url))
    async with program.app.worker():
        await until_state(web, web.note.enqueue("before").id, "succeeded")
        listener = program.service("listener")
        await wait_until_async(lambda: listener._notifications or not program.db.has_notifications)
        old = listener._notifications
        proxy.silence()
        await wait_until_async(lambda: listener.health.outage.over_since > 0 or listener.health.outage.is_ongoing)
        await until_state(web, web.note.enqueue("after").id, "succeeded")
        await wait_until_async(lambda: old is None or listener._notifications not in (None, old))
        proxy.mode("reset")
        proxy.mode("pass")
    assert program.ran == ["before", "after"]
    await program.app.aclose()


@pytest.mark.rest
async def test_locked_tables_stop_no_job_and_no_cancel(web: Program, proxy: Proxy, database: Database) -> None:
    # contract: K3 O4
    program = Program(proxy.url, lock_wait_ms=1000)
    tables = [f"rowlock_{name}" for name in ("debounce", "schedule", "worker")]
    lock = "LOCK TABLE " + ", ".join(each if database.dialect == "postgresql" else f"{each} WRITE" for each in tables)
    async with program.app.worker():
        id = web.note.enqueue("long").id
        await wait_until_async(lambda: program.ran)
        with Blocker(database) as blocker:
            await asyncio.to_thread(blocker.execute, lock)
            await wait_until_async(lambda: program.service("scheduler").health.is_failing)
            web.note.enqueue("short")
            await wait_until_async(lambda: "short" in program.ran)
            web.app.jobs.cancel(id)
            await wait_until_async(lambda: not program.service("renewer").held)
            assert proxy.connections <= 6
    await program.app.aclose()


@pytest.mark.rest
async def test_the_session_monitor_gets_through_on_a_slow_server(proxy: Proxy, engine: sa.Engine) -> None:
    # contract: K2
    table = sa.Table("slow_rows", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    with engine.begin() as conn:
        table.create(conn)
        conn.execute(table.insert().values(id=1))
    program, done = Program(proxy.url), asyncio.Event()

    @program.app.subscribe(QueueTable(table, id="id", claim=RowLock()))
    async def hold() -> None:
        await done.wait()

    async with program.app.worker():
        health = program.service("sessions").health
        await wait_until_async(lambda: health.answered)
        proxy.mode("delay", 0.4)
        await wait_until_async(lambda: not health.answered)
        await work_for(2)
        await wait_until_async(lambda: health.answered, 60)
        proxy.mode("pass")
        done.set()
    await program.app.aclose()
