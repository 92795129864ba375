"""Notifications wake workers immediately, with polling as the fallback (K4, K3)."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import rowlock
from rowlock import App, Context, JobGroup, Lease, QueueTable
from rowlock.features.steps.waker import Waker
from rowlock.store import schema, wakeups
from rowlock.store.dialects.postgresql.notifications import LibpqNotifications
from rowlock.worker.claim.claimers import LeaseClaimer
from rowlock.worker.maintenance import listener
from rowlock.worker.process.serve import workers
from support.databases import Database
from support.urls import plain
from support.waiting import BOUND, Signal, wait_until_async

pytestmark = pytest.mark.sql("postgresql")

NOTIFICATIONS = pytest.mark.databases("postgresql", "sqlite", reason="K4: the others can't tell a worker")
POSTGRESQL = pytest.mark.databases("postgresql", reason="K4: the others have no notifications")
NEVER_MS = 60_000
"""A poll interval that no test waits for."""


NUMBERS = sa.Table(
    "numbers",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("body", sa.Text),
    sa.Column("locked_until", sa.DateTime),
)


class Woken:
    """Stands for a worker of this process. It notes how many records others could see when it was woken."""

    def __init__(self, app: App, engine: sa.Engine) -> None:
        self.seen: list[int] = []
        self._engine = engine
        app.databases["default"].wakeups.workers.append(self)

    def __call__(self, queues: Collection[str]) -> None:
        assert set(queues) == {"default"}
        with self._engine.connect() as conn:
            self.seen.append(conn.execute(sa.select(sa.func.count()).select_from(schema.job)).scalar_one())


@pytest.fixture
def woken(app: App, engine: sa.Engine) -> Woken:
    return Woken(app, engine)


# --- in this process --------------------------------------------------------------------------------------------------


async def test_an_enqueue_of_its_own_transaction_wakes_at_once(app: App, ping: Any, woken: Woken) -> None:
    # contract: K4
    ping.enqueue()
    await ping.aenqueue()
    ping.enqueue_many([None] * 3)
    assert woken.seen == [1, 2, 5]
    await app.aclose()


def test_an_enqueue_without_new_due_work_wakes_no_worker(ping: Any, woken: Woken) -> None:
    # contract: K4
    ping.using(key="a").enqueue()
    ping.using(key="a").enqueue()
    ping.using(delay=60).enqueue()
    assert woken.seen == [1]


def test_a_sync_enqueue_starts_no_thread(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: K4
    before = set(threading.enumerate())
    ping.enqueue()
    ping.enqueue_many([None] * 3)
    with engine.begin() as conn:
        ping.using(conn, key="a").enqueue()
    assert set(threading.enumerate()) <= before


# --- a worker ---------------------------------------------------------------------------------------------------------


class Program:
    """An application that could be in any process: it shares nothing with others but the database."""

    def __init__(self, app_factory: Callable[..., App], database: Database, *, notify: bool = True) -> None:
        self.ran: list[int] = []
        jobs = JobGroup()

        @jobs.job(max_attempts=1, timeout=30, name="note")
        async def note(number: int) -> None:
            self.ran.append(number)

        self.note = note
        self.jobs = jobs
        entry = {"url": database.url, "notify": notify}
        self.app = app_factory(jobs, settings={"database": {"default": entry}, "job": {"poll_ms": NEVER_MS}})

    def subscribe(self) -> Any:
        @self.jobs.subscribe(QueueTable(NUMBERS, id="id", payload="body", lease="locked_until", claim=Lease()))
        async def take(number: str) -> None:
            self.ran.append(int(number))

        return take

    @asynccontextmanager
    async def idle_worker(self) -> AsyncIterator[None]:
        """A worker that has looked, and wouldn't look again by itself before the test is over."""
        async with self.app.worker():
            [worker] = workers(self.app)
            [db_worker] = worker.database_workers
            services = [*db_worker._stopped_first, *db_worker.fetchers]
            await wait_until_async(lambda: all(service.pacer.pause is not None for service in services))
            yield
        await self.app.aclose()

    async def until_ran(self, *numbers: int) -> None:
        await wait_until_async(lambda: len(self.ran) == len(numbers))
        assert self.ran == list(numbers)


@pytest.fixture
def program(app_factory: Callable[..., App], database: Database) -> Callable[..., Program]:
    return lambda **options: Program(app_factory, database, **options)


def listening(engine: sa.Engine) -> list[int]:
    with engine.connect() as conn:
        found = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND query = 'LISTEN rowlock'"
        return list(conn.exec_driver_sql(found).scalars())


async def test_a_worker_of_this_process_starts_a_job_at_once(program: Callable[..., Program]) -> None:
    # contract: K4
    own = program(notify=False)
    async with own.idle_worker():
        await own.note.aenqueue(1)
        await own.until_ran(1)


@POSTGRESQL
@pytest.mark.parametrize("how", ["sync", "async", "in a transaction", "operator", "after a notification"])
async def test_a_signal_wakes_a_worker(
    program: Callable[..., Program], engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    # contract: K4
    own, go = program(), rowlock.Signal[int]("wake up")

    @own.jobs.job(max_attempts=1, timeout=30, name="waits")
    def waits(ctx: Context) -> None:
        own.ran.append(ctx.wait_signal("go", go, timeout="1h"))

    id = waits.enqueue().id
    async with own.idle_worker():
        await wait_until_async(lambda: own.app.jobs.list(state="waiting") and listening(engine))
        if how == "sync":
            waits.signal(go, 1, id=id)
        elif how == "async":
            await waits.asignal(go, 1, id=id)
        elif how == "operator":
            own.app.steps.signal(id, go.name, "1")
        elif how == "in a transaction":
            with engine.begin() as conn:
                waits.using(conn).signal(go, 1, id=id)
        else:  # the throttle drops the notification of a signal that comes just after the worker has polled
            real = Waker._wake

            async def wake_then_send(waker: Waker) -> bool:
                has_more = await real(waker)
                monkeypatch.setattr(Waker, "_wake", real)
                waits.signal(go, 1, id=id)
                return has_more

            monkeypatch.setattr(Waker, "_wake", wake_then_send)
            monkeypatch.setattr(wakeups, "BURST", 0)
            monkeypatch.setattr(wakeups, "BURST_GAP_S", NEVER_MS)
            monkeypatch.setattr("rowlock.features.steps.waker.monotonic", lambda: 0.0)
            waits.signal(rowlock.Signal[int]("another"), 0, id=id)
        await own.until_ran(1)


@pytest.mark.foundation("A row that the program publishes wakes its subscription")
async def test_a_published_row_wakes_its_subscription_in_this_process(
    program: Callable[..., Program], engine: sa.Engine
) -> None:
    # contract: K4
    own = program(notify=False)
    take = own.subscribe()
    NUMBERS.create(engine)
    async with own.idle_worker():
        with Session(engine) as session, session.begin():
            take.insert("1", connection=session)
        await own.until_ran(1)


@NOTIFICATIONS
@pytest.mark.parametrize("how", ["insert", "ainsert"])
@pytest.mark.foundation("A row that the program publishes wakes its subscription")
async def test_a_published_row_wakes_its_subscription_in_another_process(
    program: Callable[..., Program], engine: sa.Engine, async_engine: Any, how: str
) -> None:
    # contract: K4
    here, there = program(), program()
    take, _ = here.subscribe(), there.subscribe()
    NUMBERS.create(engine)
    async with there.idle_worker():
        if how == "insert":
            with engine.begin() as conn:
                take.insert("1", connection=conn)
        else:
            async with async_engine() as own, AsyncSession(own) as session, session.begin():
                await take.ainsert("1", connection=session)
        await there.until_ran(1)


@POSTGRESQL
async def test_a_notification_takes_no_round_of_the_listener(
    program: Callable[..., Program], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    monkeypatch.setattr(listener, "IDLE_HEARTBEAT_S", NEVER_MS / 1000)
    here, there = program(), program()
    async with there.idle_worker():
        monkeypatch.setattr(listener.Listener, "work", lambda _: asyncio.Event().wait())
        here.note.enqueue(1)
        await there.until_ran(1)


@NOTIFICATIONS
async def test_a_worker_of_another_process_starts_a_job_at_once(program: Callable[..., Program]) -> None:
    # contract: K4
    here, there = program(), program()
    async with there.idle_worker():
        here.note.enqueue(1)
        await there.until_ran(1)


async def test_a_rolled_back_enqueue_causes_only_brief_polling(
    program: Callable[..., Program], engine: sa.Engine
) -> None:
    # contract: K4
    own = program(notify=False)
    async with own.idle_worker():
        with Session(engine) as session:
            own.note.using(session).enqueue(1)
            session.rollback()
        own.note.enqueue(2)
        await own.until_ran(2)


async def test_a_recently_busy_worker_polls_again_soon(program: Callable[..., Program]) -> None:
    # contract: K4
    here, there = program(notify=False), program(notify=False)
    async with there.idle_worker():
        there.note.enqueue(1)
        await there.until_ran(1)
        here.note.enqueue(2)
        await there.until_ran(1, 2)


@POSTGRESQL
async def test_a_worker_listens_and_polls_again_after_a_lost_connection(
    program: Callable[..., Program], engine: sa.Engine
) -> None:
    # contract: K4
    silent, there = program(notify=False), program()
    async with there.idle_worker():
        [session] = listening(engine)
        silent.note.enqueue(1)
        with engine.connect() as conn:
            conn.exec_driver_sql(f"SELECT pg_terminate_backend({session})")
        await there.until_ran(1)
        [again] = listening(engine)
        assert again != session
        assert there.app.health()["status"] == "ok"


@POSTGRESQL
async def test_the_listener_reports_a_failed_read_and_reconnects(
    program: Callable[..., Program], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    monkeypatch.setattr(listener, "IDLE_HEARTBEAT_S", NEVER_MS / 1000)
    here, there = program(), program()

    def fail_once(self: LibpqNotifications) -> None:
        monkeypatch.setattr(LibpqNotifications, "poll", poll)
        poll(self)
        raise ValueError("unreadable")

    poll = LibpqNotifications.poll
    async with there.idle_worker():
        monkeypatch.setattr(LibpqNotifications, "poll", fail_once)
        here.note.enqueue(1)
        await there.until_ran(1)
        assert there.app.health()["loops"]["listener"]["failures"] == 1


@POSTGRESQL
async def test_the_listener_reconnects_after_other_connections_time_out(
    program: Callable[..., Program], engine: sa.Engine
) -> None:
    # contract: K4
    here, there = program(), program()
    async with there.idle_worker():
        before = listening(engine)
        there.app.databases["default"].connection_health.note_read_only()
        here.note.enqueue(1)
        await there.until_ran(1)
        await wait_until_async(lambda: len(after := listening(engine)) == 1 and after != before)


@NOTIFICATIONS
async def test_an_event_loop_without_socket_readers_works(
    program: Callable[..., Program], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    monkeypatch.setattr(type(asyncio.get_running_loop()), "add_reader", asyncio.AbstractEventLoop.add_reader)
    here, there = program(), program()
    async with there.idle_worker():
        here.note.enqueue(1)
        await there.until_ran(1)
        assert there.app.health()["loops"]["listener"]["failures"] == 0


@NOTIFICATIONS
def test_a_stop_closes_a_connection_that_is_being_opened(
    program: Callable[..., Program], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    own, opened = program(), []
    opening, go_on = Signal("a connection is being opened"), Signal("the stop has begun")
    dialect = type(own.app.databases["default"].dialect)
    notifications = dialect.notifications

    def slow(self: Any, connection: Any, db: Any) -> Any:
        opening.set()
        go_on.wait()
        opened.append(connection)
        return notifications(self, connection, db)

    async def stop_early() -> None:
        async with own.app.worker():
            await opening.wait_async()
            asyncio.get_running_loop().call_later(0.1, go_on.set)
        await own.app.aclose()

    monkeypatch.setattr(dialect, "notifications", slow)
    monkeypatch.setattr(listener, "STOP_S", NEVER_MS / 1000)
    asyncio.run(stop_early())
    [connection] = opened
    with pytest.raises((psycopg.OperationalError, sqlite3.ProgrammingError), match="closed"):
        connection.cursor()


@POSTGRESQL
def test_a_notification_contains_only_the_queue_name_once(program: Callable[..., Program], database: Database) -> None:
    # contract: K4
    here, longest = program(), "\N{HORSE}" * 32
    with psycopg.connect(plain(sa.make_url(database.url)), autocommit=True) as conn:
        conn.execute("LISTEN rowlock")
        here.note.enqueue_many([here.note.using(queue=longest).prepare(number) for number in range(1_000)])
        here.app.close()
        conn.execute("SELECT pg_notify('rowlock', 'the end')")
        heard = [each.payload for each in conn.notifies(timeout=BOUND, stop_after=2)]
    assert heard == [longest, "the end"]
    assert len(longest.encode()) == 128


@POSTGRESQL
async def test_a_connection_that_listens_is_replaced_in_time(
    program: Callable[..., Program], engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    here, there = program(), program()
    async with there.idle_worker():
        before = listening(engine)
        monkeypatch.setattr(listener, "RENEW_S", 0.0)
        here.note.enqueue(1)
        await there.until_ran(1)
        await wait_until_async(lambda: len(after := listening(engine)) == 1 and after != before)


async def test_a_woken_worker_polls_until_the_commit(
    program: Callable[..., Program], engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    own, polled, peek = program(notify=False), Signal("a poll before the commit"), LeaseClaimer.peek

    async def noted(self: LeaseClaimer) -> Any:
        seen = await peek(self)
        polled.set()
        return seen

    async with own.idle_worker():
        monkeypatch.setattr(LeaseClaimer, "peek", noted)
        with engine.begin() as conn:
            own.note.using(conn).enqueue(1)
            await polled.wait_async()
        await own.until_ran(1)


@pytest.fixture
def heard(database: Database) -> Iterator[Callable[[], list[str]]]:
    """Returns the notifications that were committed since the last call."""
    with psycopg.connect(plain(sa.make_url(database.url)), autocommit=True) as conn:
        payloads: list[str] = []
        conn.add_notify_handler(lambda each: payloads.append(each.payload))
        conn.execute("LISTEN rowlock")

        def since() -> list[str]:
            payloads.clear()
            conn.execute("NOTIFY rowlock, 'the end'")
            assert payloads[-1] == "the end"
            return payloads[:-1]

        yield since


@POSTGRESQL
async def test_the_insert_notifies_with_the_callers_commit(
    app: App, ping: Any, engine: sa.Engine, async_engine: Any, heard: Callable[[], list[str]]
) -> None:
    # contract: K4
    sent: list[str] = []
    sa.event.listen(engine, "before_cursor_execute", lambda _conn, _cursor, statement, *_: sent.append(statement))
    with engine.connect() as conn:
        with conn.begin() as still_referenced:
            ping.using(conn).enqueue()
            assert heard() == []
        assert heard() == ["default"]
        assert not still_referenced.is_active
        assert ["INSERT" in statement for statement in sent if "pg_notify" in statement] == [True]
        ping.using(conn, queue="other").enqueue()
        conn.rollback()
        assert heard() == []
    async with async_engine() as other, other.begin() as conn:
        await ping.using(conn, queue="async").aenqueue()
    assert heard() == ["async"]
    await app.aclose()


@POSTGRESQL
def test_notifications_are_throttled_for_each_queue(
    app: App, ping: Any, engine: sa.Engine, heard: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4
    def notifies(ms: int, **options: Any) -> bool:
        monkeypatch.setattr(wakeups, "monotonic", lambda: ms / 1000)
        ping.using(**options).enqueue()
        return bool(heard())

    assert all(notifies(ms) for ms in range(0, 100, 20))
    assert all(notifies(ms) for ms in (100, 103, 106))  # a request that enqueues three jobs
    assert [ms for ms in range(200, 320, 4) if notifies(ms)] == list(range(200, 252, 4))
    assert notifies(320, queue="other")
    assert [ms for ms in range(322, 360, 4) if notifies(ms)] == [350]
    assert not notifies(1000, delay=60)
    with engine.connect() as never_committed:
        assert not any(notifies(1000, connection=never_committed) for _ in range(10))
        assert notifies(1000)
        assert notifies(1003)


@POSTGRESQL
@pytest.mark.parametrize(("others", "expected"), [(1, [0, 40, 80, 120, 160, 200]), (15, [0, 40, 160])])
def test_the_jobs_of_other_processes_add_to_a_burst(
    app: App,
    ping: Any,
    engine: sa.Engine,
    heard: Callable[[], list[str]],
    monkeypatch: pytest.MonkeyPatch,
    others: int,
    expected: list[int],
) -> None:
    # contract: K4: sixteen callers that wait in line for their commits each look slow
    def notifies(ms: int) -> bool:
        monkeypatch.setattr(wakeups, "monotonic", lambda: ms / 1000)
        with engine.begin() as conn:
            conn.exec_driver_sql(
                f"SELECT nextval(pg_get_serial_sequence('rowlock_job', 'id')) FROM generate_series(1, {others})"
            )
            ping.using(conn).enqueue()
        return bool(heard())

    assert [ms for ms in range(0, 240, 40) if notifies(ms)] == expected


@POSTGRESQL
def test_two_phase_transactions_and_silent_programs_never_notify(
    program: Callable[..., Program], engine: sa.Engine, heard: Callable[[], list[str]]
) -> None:
    # contract: K4
    here = program()
    program(notify=False).note.enqueue(1)
    with engine.connect() as conn, conn.begin_twophase(), conn.begin_nested():
        here.note.using(conn).enqueue(2)
    assert len(here.app.jobs.list().items) == 2
    assert heard() == []


@POSTGRESQL
async def test_the_setting_turns_notifications_off(program: Callable[..., Program], engine: sa.Engine) -> None:
    # contract: K4
    silent = program(notify=False)
    async with silent.idle_worker():
        silent.note.enqueue(1)
        await silent.until_ran(1)
        assert listening(engine) == []
