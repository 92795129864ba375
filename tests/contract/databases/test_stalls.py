"""Every wait for the database ends: after a timeout, a cancellation, or a signal's exception (K2)."""

import asyncio
import contextvars
import gc
import signal
import socket
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from rowlock import App, Context, Every, JobGroup
from rowlock.errors import DatabaseUnavailable
from rowlock.store.connections import engines
from rowlock.store.connections.engines import is_cut
from rowlock.store.connections.pool import PoolRules
from rowlock.store.driver import interrupts
from rowlock.worker import settler
from rowlock.worker.claim.claimers import JobClaimer
from rowlock.worker.maintenance import listener
from rowlock.worker.monitoring import health, outage
from rowlock.worker.process import serve
from rowlock.worker.process.endpoint.reporter import Reporter
from support.databases import Database
from support.installed import require_module
from support.live import Live, time_out
from support.proxy import Proxy
from support.queue_tables import Queue, every_form
from support.urls import plain, sync_url
from support.waiting import BOUND, Signal, wait_until_async

pytestmark = pytest.mark.rest

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has no socket")
MARK = "stall here"
LARGE = 3_000_000
"""A few values of this size fill the buffers of both sockets."""
SIZES = pytest.mark.parametrize("size", [100, LARGE], ids=["small", "large"])
TIMEOUT_S = 0.5
"""The query timeout during a stall."""
RESEND_S = 0.5
SETTINGS = {"job": {"payload_max": 2 * LARGE}}
ASYNC = [("postgresql", "asyncpg"), ("postgresql", "psycopg_async"), ("mariadb", "asyncmy"), ("mysql", "asyncmy")]
SYNC = [("postgresql", "psycopg"), ("mariadb", "pymysql"), ("mysql", "pymysql")]
IN_C = [("postgresql", "psycopg2"), ("mariadb", "mysqldb")]
"""These drivers wait in C, so Python runs a signal's handler only after the server has answered."""


class SoftLimitError(Exception):
    """A signal handler's plain exception, like Celery's."""


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interrupts, "GRACE_S", 0.1)
    monkeypatch.setattr(outage.OutageBackoff, "next", lambda _self: 0.05)


@pytest.fixture
def proxy(database: Database) -> Iterator[Proxy]:
    """Leave the tables to `app_factory`, which would otherwise migrate them again, through the proxy."""
    with Proxy(database.url) as proxy:
        yield proxy


def through(proxy: Proxy, driver: str) -> sa.URL:
    if driver == "mysqldb":
        require_module("MySQLdb")
    url = sa.make_url(proxy.url)
    return url.set(drivername=f"{url.drivername}+{driver}")


def nothing() -> None: ...


def values(size: int) -> list[str]:
    return [MARK.ljust(size, "x")] * 4


def program(engine: Any) -> tuple[App, Any]:
    app = App(engine, settings=SETTINGS)

    @app.job(name="work", max_attempts=1, timeout=30)
    def work(text: str) -> None: ...

    return app, work


async def assert_cancel_ends(proxy: Proxy, call: Any, at: str = MARK) -> None:
    proxy.stall(at=at.encode())
    task = asyncio.ensure_future(call)
    try:
        await proxy.cut.wait_async()
        task.cancel()
        await asyncio.wait([task], timeout=BOUND)
        assert task.cancelled()
    finally:
        proxy.resume()


@SIZES
@pytest.mark.parametrize(("dialect", "driver"), ASYNC + SYNC + IN_C)
async def test_a_cancelled_statement_ends(  # contract: K2
    app_factory: Callable[..., App], proxy: Proxy, driver: str, size: int
) -> None:
    app_factory()
    url = through(proxy, driver)
    app, work = program(create_async_engine(url) if "async" in driver else sa.create_engine(url))
    db = app.databases["default"]
    statement = sa.text("UPDATE rowlock_result SET value = :value WHERE job_id = 0")

    await assert_cancel_ends(
        proxy, db.arun(lambda conn, _: conn.execute(statement, [{"value": v} for v in values(size)]))
    )
    await assert_cancel_ends(proxy, work.aenqueue_many(values(size)))

    assert db.async_engine().pool.checkedout() == 0
    assert (await work.aenqueue("next")).created
    await app.aclose()


@SIZES
@pytest.mark.parametrize(("dialect", "driver"), ASYNC)
async def test_a_cancelled_enqueue_in_a_callers_transaction_ends(  # contract: K2
    app_factory: Callable[..., App], proxy: Proxy, driver: str, size: int
) -> None:
    app_factory()
    engine = create_async_engine(through(proxy, driver))
    app, work = program(engine)

    async def request(texts: list[str]) -> None:
        async with engine.begin() as conn:
            await work.using(conn).aenqueue_many(texts)

    await assert_cancel_ends(proxy, request(values(size)))
    await request(["next"])

    assert len((await app.jobs.alist()).items) == 1
    await app.aclose()
    await engine.dispose()


@contextmanager
def interrupted(proxy: Proxy, kind: type[BaseException], at: str, *, resumes: bool) -> Iterator[None]:
    """Stall the server at these bytes, signal the block, and expect it to raise the signal's exception."""

    def interrupt(signum: int, frame: object) -> None:
        del signum, frame
        if not raised:
            raised.append(True)
            raise kind("timed out")

    def send() -> None:
        proxy.cut.wait()
        # If a signal arrives just before a thread begins to wait, Python runs its handler only after that wait.
        for _ in range(round(BOUND / RESEND_S)):
            signal.pthread_kill(main, signal.SIGUSR1)
            if resumes or ended.wait(RESEND_S):
                break
        else:
            late.append(True)
        proxy.resume()

    main, ended, raised, late = threading.get_ident(), threading.Event(), list[bool](), list[bool]()
    before, sender = signal.signal(signal.SIGUSR1, interrupt), threading.Thread(target=send)
    proxy.stall(at.encode())
    sender.start()
    try:
        with pytest.raises(kind):
            yield
    finally:
        ended.set()
        sender.join()
        signal.signal(signal.SIGUSR1, before)
        proxy.resume()
    assert not any(late)


@SIZES
@pytest.mark.parametrize("kind", [SoftLimitError, KeyboardInterrupt, TimeoutError, ValueError])
@pytest.mark.parametrize(("dialect", "driver"), [*SYNC, *IN_C, ASYNC[0]])
def test_a_signal_leaves_no_busy_connection(  # contract: K2
    app_factory: Callable[..., App], proxy: Proxy, dialect: str, driver: str, kind: type[BaseException], size: int
) -> None:
    app_factory()
    url = through(proxy, driver)
    engine: Any = create_async_engine(url) if "async" in driver else sa.create_engine(url)
    app, work = program(engine)
    # After Ctrl+C, psycopg waits some seconds for the server to cancel the statement.
    resumes = (dialect, driver) in IN_C or (driver, kind) == ("psycopg", KeyboardInterrupt)
    stalled = partial(interrupted, proxy, kind, resumes=resumes)

    with closing(app):
        with stalled(""):  # while it connects
            work.enqueue("first")
        with stalled(MARK):
            work.enqueue_many(values(size))
        assert work.enqueue("next").created
        if "async" not in driver:
            with stalled(MARK), engine.begin() as conn:
                work.using(conn, key="key").enqueue(values(size)[0])
            with engine.begin() as conn:
                assert work.using(conn, key="key").enqueue("next").created
            engine.dispose()


@pytest.mark.parametrize(("dialect", "driver"), SYNC)
def test_an_outage_is_no_interrupt(app_factory: Callable[..., App], proxy: Proxy, driver: str) -> None:  # contract: K2
    app_factory()
    app, work = program(sa.create_engine(through(proxy, driver)))
    with closing(app):
        work.enqueue("first")
        proxy.after(MARK.encode(), "reset")
        try:
            raise TimeoutError
        except TimeoutError:
            with pytest.raises(DatabaseUnavailable):
                work.enqueue(MARK)


@pytest.mark.databases("mariadb", "mysql", reason="K2: only PyMySQL raises a socket's timeout")
def test_the_drivers_own_timeout_is_an_outage(app_factory: Callable[..., App], proxy: Proxy) -> None:  # contract: K2
    app_factory()
    app, work = program(sa.create_engine(through(proxy, "pymysql"), connect_args={"read_timeout": 1}))
    proxy.after(MARK.encode())
    with closing(app), pytest.raises(DatabaseUnavailable):
        work.enqueue(MARK)


@pytest.mark.parametrize(("dialect", "driver"), SYNC + IN_C)
def test_a_bad_value_leaves_the_callers_connection_open(  # contract: K2
    app_factory: Callable[..., App], proxy: Proxy, driver: str
) -> None:
    engine = sa.create_engine(through(proxy, driver))
    with engine.begin() as conn, interrupts.guarding(conn):
        with pytest.raises(UnicodeError):
            conn.execute(sa.text("SELECT :value"), {"value": "\ud800"})
        assert not conn.invalidated
    engine.dispose()


@SERVERS
@pytest.mark.parametrize("how", ["url", "engine", "async"])
async def test_a_login_has_a_deadline(database: Database, monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    # contract: K2
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = database.parsed.set(host="127.0.0.1", port=silent.getsockname()[1], query={"connect_timeout": "1"})
        if how == "engine":
            monkeypatch.setattr(engines, "MAX_LOGIN_S", 0.1)
        app, work = program(sa.create_engine(sync_url(url.set(query={}))) if how == "engine" else plain(url))
        with pytest.raises(DatabaseUnavailable):
            await asyncio.wait_for(work.aenqueue("") if how == "async" else asyncio.to_thread(work.enqueue, ""), BOUND)
    await app.aclose()
    await wait_until_async(lambda: "rowlock-login" not in {each.name for each in threading.enumerate()})


@SERVERS
@pytest.mark.parametrize("how", ["listener", "creator"])
def test_outside_a_worker_an_engine_logs_in_on_the_calling_thread(app: App, database: Database, how: str) -> None:
    # contract: K2
    engine, threads = sa.create_engine(sync_url(database.parsed)), set[threading.Thread]()
    sa.event.listen(engine, "do_connect", lambda *_: threads.add(threading.current_thread()))
    args, options = engine.dialect.create_connect_args(engine.url)

    def creator() -> Any:
        threads.add(threading.current_thread())
        return engine.dialect.connect(*args, **options)

    other, work = program(engine if how == "listener" else sa.create_engine(engine.url, creator=creator))
    with closing(other):
        work.enqueue("")
    assert threads == {threading.current_thread()}


@SERVERS
@pytest.mark.parametrize("at", [b"rl_", b"SELECT", b"SAVEPOINT"], ids=["login", "setup", "begin"])
async def test_a_transaction_that_cannot_begin_frees_its_slot(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, at: bytes
) -> None:
    monkeypatch.setattr(engines, "MAX_LOGIN_S", 3.0)
    live = Live(app_factory, database, workers=1)
    work = live.jobs.job(name="work", max_attempts=1, timeout=600, transactional=True)(nothing)
    async with live.worker():
        [worker] = serve.workers(live.app)[0].database_workers
        worker._handler_connections.health.timeout_s = TIMEOUT_S
        target = sa.create_engine(sync_url(proxy.url))  # only the handlers connect through the proxy
        worker._handler_connections.handler_pool._engine = engines.sync_engine(
            live.store, target, PoolRules(inf, for_handlers=True)
        )
        proxy.after(at)
        assert (await live.ended(work.enqueue())).state == "succeeded"
        assert not proxy.disarm()
        proxy.mode("reset")  # ends the login's thread


@pytest.mark.databases("postgresql", reason="K2: elsewhere, a lease begins after its job has arrived")
async def test_a_claim_that_arrives_after_its_lease_is_followed_by_smaller_ones(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    live = Live(app_factory, database, url=proxy.url, workers=16, lease_ms=1000)
    sizes, send = list[int](), JobClaimer._send
    monkeypatch.setattr(JobClaimer, "_send", lambda *args: sizes.append(args[2]) or send(*args))

    @live.jobs.job(name="work", max_attempts=20, timeout=30)
    async def work(text: str) -> None: ...

    jobs = work.enqueue_many(["x" * 200_000] * 16)
    proxy.reply_rate = 2_000_000
    async with live.worker():
        await wait_until_async(lambda: len(sizes) >= 3)
        proxy.reply_rate = inf
        assert sizes[0] == 16 > max(sizes[1:3])
        for job in jobs:
            assert (await live.ended(job)).state == "succeeded"


@pytest.mark.databases("sqlite", reason="K2: only there a cursor holds a lock")
@pytest.mark.parametrize("how", ["own", "key", "caller"])
@pytest.mark.parametrize("kind", [KeyboardInterrupt, SoftLimitError])
def test_an_interrupt_frees_the_write_lock_while_its_exception_lives(  # contract: K2
    app_factory: Callable[..., App], engine: sa.Engine, how: str, kind: type[BaseException]
) -> None:
    app_factory()
    app, work = program(engine)

    def interrupt(_conn: Any, _cursor: Any, statement: str, *_: Any) -> None:
        if "INSERT INTO rowlock_job" in statement:  # its RETURNING rows aren't read yet
            raise kind

    with closing(app):
        sa.event.listen(sa.Engine, "after_cursor_execute", interrupt)
        try:
            with pytest.raises(kind) as raised, engine.begin() as conn:
                work.using(conn if how == "caller" else None, key="key" if how == "key" else None).enqueue("first")
        finally:
            sa.event.remove(sa.Engine, "after_cursor_execute", interrupt)
        assert work.enqueue("next").created
    del raised
    gc.collect()  # the traceback's cursor keeps the file open


@pytest.mark.databases("sqlite", reason="K2: it needs no database")
@pytest.mark.usefixtures("database")
def test_the_check_of_a_socket_passes_on_an_interrupt() -> None:  # contract: K2
    def interrupt(*_: object) -> None:
        raise SoftLimitError

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(SoftLimitError):
            is_cut(SimpleNamespace(fileno=partial(signal.raise_signal, signal.SIGUSR1)))
    finally:
        signal.signal(signal.SIGUSR1, before)


STATEMENTS = pytest.mark.parametrize("at", [MARK, "SAVEPOINT", "RELEASE"], ids=["row", "savepoint", "release"])
"""The insert of a queue table's row, and the first and last statement of a batch's block."""


def mail_queue(app_factory: Callable[..., App], database: Database) -> Any:
    @Queue(Live(app_factory, database), "row lock").subscribe(timeout=30)
    def send(body: str) -> None: ...

    return send


@STATEMENTS
@pytest.mark.parametrize(("dialect", "driver"), SYNC)
def test_a_signal_ends_a_rows_insert_and_a_batch(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, driver: str, at: str
) -> None:
    send, engine = mail_queue(app_factory, database), sa.create_engine(through(proxy, driver))
    app, work = program(engine)

    def request() -> None:
        with Session(engine) as session, session.begin():
            send.insert(MARK, connection=session)
            with app.batch(then=work.prepare("last"), connection=session) as batch:
                work.using(batch=batch).enqueue("first")

    with closing(app):
        with interrupted(proxy, SoftLimitError, at, resumes=False):
            request()
        request()
        assert len(app.jobs.list().items) == 1
    engine.dispose()


@STATEMENTS
@pytest.mark.parametrize(("dialect", "driver"), ASYNC)
async def test_a_cancellation_ends_a_rows_insert_and_a_batch(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, driver: str, at: str
) -> None:
    send, engine = mail_queue(app_factory, database), create_async_engine(through(proxy, driver))
    app, work = program(engine)

    async def request() -> None:
        async with AsyncSession(engine) as session, session.begin():
            await send.ainsert(MARK, connection=session)
            async with app.batch(then=work.prepare("last"), connection=session) as batch:
                await work.using(batch=batch).aenqueue("first")

    await assert_cancel_ends(proxy, request(), at)
    await request()
    assert len((await app.jobs.alist()).items) == 1
    await app.aclose()
    await engine.dispose()


@contextmanager
def stall(database: Database, proxy: Proxy | None) -> Iterator[Signal]:
    """Freeze the server when it gets `MARK`, which sets the signal. On SQLite, hold the write lock from the start."""
    if proxy is not None:
        proxy.stall(at=MARK.encode())
        try:
            yield proxy.cut
        finally:
            proxy.resume()
        return
    with closing(sqlite3.connect(str(database.parsed.database), isolation_level=None, timeout=BOUND)) as other:
        other.execute("BEGIN IMMEDIATE")
        locked = Signal()
        locked.set()
        yield locked


@asynccontextmanager
async def stalling(app_factory: Any, database: Database, **job: Any) -> AsyncIterator[tuple[Live, Proxy | None]]:
    with ExitStack() as stack:
        proxy = stack.enter_context(Proxy(database.url)) if database.server else None
        yield Live(app_factory, database, url=proxy and proxy.url, **SETTINGS["job"], **job), proxy


def declare(jobs: JobGroup, kind: str, text: str, go: threading.Event) -> Any:
    """Declare a job that waits for `go`, and then has Rowlock write `text`."""

    def blocking() -> str:
        go.wait(BOUND)
        return text

    async def awaited() -> str:
        await wait_until_async(go.is_set)
        return text

    def step(ctx: Context) -> None:
        ctx.step("one", blocking)

    async def astep(ctx: Context) -> None:
        await ctx.astep("one", awaited)

    options: dict[str, Any] = {"keep_result": "1h", "transactional": "transactional" in kind}
    handler = {"step": step, "async step": astep}.get(kind) or (awaited if "async" in kind else blocking)
    return jobs.job(name="work", max_attempts=20, timeout=60, **({} if "step" in kind else options))(handler)


KINDS = ["transactional", "async transactional", "step", "async step"]


@SIZES
@pytest.mark.parametrize("kind", ["result", *(pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS)])
async def test_every_loop_survives_a_stall(  # contract: K2
    app_factory: Callable[..., App], database: Database, kind: str, size: int
) -> None:
    """While the server is frozen, each loop ends its rounds. Afterwards all work is done, and the worker is healthy."""
    if "transactional" in kind and not database.server:
        pytest.skip("the handler holds SQLite's write lock")
    async with stalling(app_factory, database, lock_wait_ms=100 if database.dialect == "sqlite" else 2000) as (
        live,
        proxy,
    ):
        go, started = threading.Event(), set[str]()
        work = declare(live.jobs, kind, values(size)[0], go)
        live.jobs.job(name="tick", max_attempts=1, timeout=30, schedule=Every("1d"))(nothing)
        queues = [Queue(live, form, name=form.replace(" ", "_")) for form in every_form(database.dialect)]

        async def handle(body: str) -> None:
            started.add(body)
            await wait_until_async(go.is_set)

        for queue in queues:
            queue.subscribe(timeout=60)(handle)
            queue.add(queue.form)
        jobs = work.enqueue_many([None] * 4)

        def rounds() -> dict[str, Any]:
            loops = live.app.health()["loops"]
            return {name: (loop["beat"], loop["failures"]) for name, loop in loops.items()}

        async with live.worker():
            [worker] = serve.workers(live.app)[0].database_workers
            await wait_until_async(lambda: worker.running == 4 + len(queues) and len(started) == len(queues))
            # The listener's time limit is 20 s, and `test_the_listener_outlives_a_silent_connection` covers it.
            services = [each for each in worker._tasks if each.health.beat.name != "listener"]
            services += worker.renewal_services
            with stall(database, proxy) as frozen:
                for service in services:
                    service.health.timeout_s = TIMEOUT_S
                go.set()
                await frozen.wait_async()
                before = rounds()

                def waiting() -> list[str]:
                    for service in worker._tasks:
                        service.wake()
                    now = rounds()
                    return [name for each in services if now[name := each.health.beat.name] == before[name]]

                await wait_until_async(lambda: not waiting(), 2 * BOUND, lambda: str(waiting()))
                if kind == "result":
                    await wait_until_async(lambda: rounds()["settler"][1])
            await wait_until_async(lambda: live.app.health()["status"] == "ok", 3 * BOUND, lambda: str(rounds()))
            for job in jobs:
                assert (await live.ended(job, 4 * BOUND)).state == "succeeded"
            for queue in queues:
                await queue.until_empty()
            # Only now, because the large values hold SQLite's write lock for longer than this enqueue waits.
            assert (await live.ended(work.enqueue(), 4 * BOUND)).state == "succeeded"


@SERVERS
@pytest.mark.parametrize("kind", ["step", "transactional", "async transactional"])
async def test_a_handler_that_waits_for_a_silent_server_gets_its_slot_back(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, kind: str
) -> None:
    live = Live(app_factory, database, url=proxy.url, overrun_ms=100, **SETTINGS["job"])
    statement = sa.text("UPDATE rowlock_result SET value = :value WHERE job_id = 0")
    rows, ended = [{"value": value} for value in values(LARGE)], Signal()
    expire: list[Callable[[], None]] = []

    @contextmanager
    def watched() -> Iterator[None]:
        expire.append(partial(contextvars.copy_context().run, time_out))
        try:
            yield
        finally:
            ended.set()

    def sync(ctx: Context) -> None:
        with watched():
            ctx.step("one", lambda: MARK) if kind == "step" else ctx.connection.execute(statement, rows)

    async def awaited(ctx: Context) -> None:
        with watched():
            await ctx.aconnection.execute(statement, rows)

    handler = awaited if "async" in kind else sync
    work = live.jobs.job(name="work", max_attempts=1, timeout=60, transactional=kind != "step")(handler)
    job = work.enqueue()
    async with AsyncExitStack() as stack:
        with stall(database, proxy) as frozen:
            await stack.enter_async_context(live.worker())
            await frozen.wait_async()
            expire[0]()
            await ended.wait_async()
        assert (await live.ended(job)).category == "timed_out"


@SERVERS
@pytest.mark.parametrize("kind", ["step", "async step"])
async def test_a_steps_save_is_repeated_without_its_function(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    live, calls = Live(app_factory, database, url=proxy.url), list[int]()

    def charge() -> str:
        monkeypatch.setattr(outage, "FIRST_TIMEOUT_S", TIMEOUT_S)
        calls.append(1)
        return MARK

    def sync(ctx: Context) -> None:
        ctx.step("charge", charge)

    async def awaited(ctx: Context) -> None:
        await ctx.astep("charge", charge)

    job = live.jobs.job(name="work", max_attempts=1, timeout=600)(awaited if "async" in kind else sync).enqueue()
    proxy.after(MARK.encode(), commit=database.dialect != "postgresql")
    async with live.worker():
        assert (await live.ended(job)).state == "succeeded"
    assert (calls, proxy.disarm()) == ([1], False)


@pytest.mark.databases("postgresql", reason="K4: only it has LISTEN")
async def test_the_listener_outlives_a_silent_connection(  # contract: K2
    app_factory: Callable[..., App], database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "CONNECT_S", 0.5)
    monkeypatch.setattr(listener, "IDLE_HEARTBEAT_S", 0.05)
    live = Live(app_factory, database, url=proxy.url)
    live.jobs.job(name="work", max_attempts=1, timeout=30)(nothing)
    proxy.after(b"LISTEN")
    async with live.worker():
        await proxy.cut.wait_async()
        [worker] = serve.workers(live.app)[0].database_workers
        await wait_until_async(lambda: worker._listener._notifications)


@SERVERS
async def test_a_worker_stops_while_the_server_is_frozen(  # contract: K2, M6
    app_factory: Callable[..., App], database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interrupts, "CLOSE_S", 0.1)
    monkeypatch.setattr("rowlock.worker.worker.FLUSH_S", 0.5)
    live = Live(app_factory, database, url=proxy.url, runtime={"shutdown_ms": 100})
    queue = Queue(live, "row lock")

    @queue.subscribe(timeout=30)
    async def handle(body: str) -> None: ...

    @live.jobs.job(name="work", max_attempts=5, timeout=30, transactional=True)
    async def work() -> None: ...

    queue.add("one")
    async with live.worker():
        await live.ended(work.enqueue())  # leaves idle connections in each pool
        await queue.until_empty()
        proxy.stall()
        await proxy.cut.wait_async()
        stopping = asyncio.ensure_future(serve.workers(live.app)[0].stop(0.1))
        await asyncio.wait([stopping], timeout=BOUND)
        has_stopped = stopping.done()
        proxy.resume()
    assert has_stopped


@pytest.mark.databases("sqlite", reason="K2: the settler is the same everywhere")
async def test_a_batch_of_settlements_is_limited_by_bytes(  # contract: K2
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, sizes, take = Live(app_factory, database, workers=8), list[int](), settler.Settler._take
    monkeypatch.setattr(settler.Settler, "_take", lambda self: sizes.append(len(batch := take(self))) or batch)
    together = asyncio.Barrier(8)

    @live.jobs.job(name="work", max_attempts=1, timeout=30, keep_result="1h")
    async def work() -> str:
        await together.wait()
        return "é" * 300_000

    jobs = work.enqueue_many([None] * 8)
    async with live.worker():
        for job in jobs:
            await live.ended(job)
    assert max(sizes) == 2


@pytest.mark.databases("sqlite", reason="H1: health is the same everywhere")
async def test_a_stuck_loop_fails_the_liveness_probe(  # contract: H1
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, free, work = Live(app_factory, database), asyncio.Event(), settler.Settler.work
    live.jobs.job(name="work", max_attempts=1, timeout=30)(nothing)
    reporter = Reporter(live.app, live.app.health, dict)

    async def stuck(self: settler.Settler) -> float:
        self.health.beat.late_after -= health.STUCK_S + health.GRACE_S + health.IDLE_HEARTBEAT_S
        await free.wait()
        return await work(self)

    def stuck_loops() -> list[str]:
        return [name for name, loop in live.app.health()["loops"].items() if loop["stuck"]]

    monkeypatch.setattr(settler.Settler, "work", stuck)
    async with live.worker():
        await wait_until_async(lambda: reporter.report(with_backlog=False).is_hung)
        assert stuck_loops() == ["settler"]
        monkeypatch.setattr(settler.Settler, "work", work)
        free.set()
        await wait_until_async(lambda: not reporter.report(with_backlog=False).is_hung)

        # A long shutdown isn't a hang, although it has ended the loops that find work.
        [worker] = serve.workers(live.app)[0].database_workers
        await asyncio.wait([*worker.begin_shutdown(), *(worker._tasks[each] for each in worker._stopped_first)])
        for service in (*worker._stopped_first, *worker.fetchers):
            service.health.beat.late_after -= 2 * health.STUCK_S
        assert not stuck_loops()
