"""A lock, a concurrency limit and a queue table's key hold for as long as their job's code runs (R3)."""

import asyncio
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import uvloop
from asgiref.sync import SyncToAsync, sync_to_async

from rowlock import App, Context, Retry
from rowlock.errors import StartRefused
from rowlock.model.attempts.stop import StopLevel
from rowlock.worker.attempts.stray_tasks import current
from rowlock.worker.claim import hung_handlers
from support.databases import Database
from support.live import Live, time_out
from support.queue_tables import FORMS, Queue, skip_missing
from support.waiting import BOUND, wait_until, wait_until_async

pytestmark = pytest.mark.rest
only_logic = pytest.mark.databases("sqlite", reason="R3: a worker's threads don't depend on the database")
HANGS = {"timeout": 60, "overrun": 0.01}


class Stock(Live):
    """An application whose import of "first" doesn't end until the test sets `may_end`."""

    def __init__(self, app_factory: Callable[..., App], database: Database) -> None:
        super().__init__(app_factory, database, workers=3, runtime={"shutdown_ms": 50})
        self.may_end = threading.Event()
        self.steps: list[str] = []
        self.attempts: list[Any] = []
        self.failures: list[BaseException] = []
        self.app.on_failure(lambda error, _ctx: self.failures.append(error))
        self.app.limit("one", concurrency=1)
        self.app.limit("rate", rate=100, every="1s")

        @self.jobs.job(name="harmless", max_attempts=1, timeout=60, lock="another")
        async def harmless() -> None: ...

        self.harmless = harmless

    def load(self, name: str, *, times_out: bool = True) -> None:
        self.attempts.append(current.get())
        self.steps.append(f"start {name}")
        if len(self.steps) == 1:
            if times_out:
                time_out()
            self.may_end.wait(2 * BOUND)
        self.steps.append(f"end {name}")

    def job(self, *, times_out: bool = True, **options: Any) -> Any:
        @self.jobs.job(name="load", **{"max_attempts": 1, **HANGS, **options})
        def load(name: str) -> None:
            self.load(name, times_out=times_out)

        return load

    async def assert_only_first_has_started(self) -> None:
        """Run some jobs one after the other. A job whose lock is free would start meanwhile."""
        for _ in range(3):
            await self.ended(self.harmless.enqueue())
        assert self.steps == ["start first"]

    async def assert_second_follows(self) -> None:
        self.may_end.set()
        await wait_until_async(lambda: "end second" in self.steps)
        assert self.steps[:2] == ["start first", "end first"]

    async def until_renewed_twice(self) -> None:
        """Make the first job's lease due for a renewal, and wait for it."""
        attempt = self.attempts[0]
        for _ in range(2):
            attempt.renewed_at = aged = attempt.renewed_at - attempt.lease_s / 2
            await wait_until_async(lambda aged=aged: attempt.renewed_at > aged)

    async def until_closed(self) -> None:
        await wait_until_async(lambda: self.attempts[0].owner.resources.is_closed)
        await self.app.aclose()


@pytest.fixture
def stock(app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stock]:
    monkeypatch.setattr(hung_handlers, "MAX_TIMEOUTS", 0)
    stock = Stock(app_factory, database)
    yield stock
    stock.may_end.set()


@pytest.mark.parametrize(
    ("declared", "enqueued", "is_cancelled", "state"),
    [
        ({"lock": "stock"}, {}, False, "dead"),
        ({"lock": "stock", "max_attempts": 2}, {}, False, "succeeded"),
        ({"lock": "stock"}, {}, True, "cancelled"),
        ({"limit": "one"}, {}, False, "dead"),
        ({"limit": "rate"}, {"lock": "stock"}, False, "dead"),
    ],
    ids=["last attempt", "first attempt", "cancel", "concurrency limit", "lock of the enqueue"],
)
async def test_a_hung_job_keeps_its_lock(
    stock: Stock, declared: dict[str, Any], enqueued: dict[str, Any], is_cancelled: bool, state: str
) -> None:
    # contract: R3
    load = stock.job(**declared).using(**enqueued)
    first = load.enqueue("first")
    load.enqueue("second")
    async with stock.worker():
        await wait_until_async(lambda: stock.failures)
        if is_cancelled:
            stock.app.jobs.cancel(first.id)
            await wait_until_async(lambda: stock.attempts[0].stop.cancelled)
        await stock.assert_only_first_has_started()
        await stock.until_renewed_twice()
        await stock.assert_second_follows()
        assert (await stock.ended(first)).state == state


@only_logic
@pytest.mark.parametrize("options", [{"limit": "rate"}, {"lock": "stock:{shelf}"}], ids=["rate", "None in a lock"])
async def test_a_hung_job_that_nobody_waits_for_is_dead(stock: Stock, options: dict[str, Any]) -> None:
    # contract: R3
    @stock.jobs.job(name="load", max_attempts=1, **HANGS, **options)
    def load(shelf: int | None) -> None:
        stock.load("first")

    async with stock.worker():
        assert (await stock.ended(load.enqueue(None))).state == "dead"
        assert stock.steps == ["start first"]
        stock.may_end.set()


@pytest.mark.parametrize(("is_hung", "state"), [(True, "dead"), (False, "succeeded")], ids=["hung", "slow"])
@pytest.mark.parametrize("place", ["loop", "lifespan", "thread"])
async def test_a_job_keeps_its_lock_after_its_worker_has_stopped(
    stock: Stock, place: str, is_hung: bool, state: str
) -> None:
    # contract: R3, M6
    load = stock.job(lock="stock", times_out=is_hung)
    first, _ = load.enqueue("first"), load.enqueue("second")
    if place != "thread":
        async with stock.worker() if place == "loop" else stock.app.lifespan():
            await wait_until_async(lambda: stock.failures if is_hung else stock.steps)
    else:
        with stock.app.worker_thread():
            wait_until(lambda: stock.failures if is_hung else stock.steps)
    await stock.until_renewed_twice()
    async with stock.worker():
        await stock.assert_only_first_has_started()
        await stock.assert_second_follows()
        assert (await stock.ended(first)).state == state
    await stock.until_closed()


def rows_with_one_key(stock: Stock, form: str, *, times_out: bool = True, batch_size: int | None = None) -> Queue:
    roles = ("attempt",) if form == "advisory" else ("attempt", "group")
    mail = Queue(stock, form, *roles, key="stock")

    def one(body: str) -> None:
        stock.load(body, times_out=times_out)

    def many(bodies: list[str]) -> None:
        stock.load(bodies[0], times_out=times_out)

    options = {} if form == "advisory" else {"fifo": True}
    options |= {"batch_size": batch_size} if batch_size else {}
    mail.subscribe(max_attempts=1, dead_letter=mail.letters(), workers=2, **HANGS, **options)(
        many if batch_size else one
    )
    mail.add("first", "second", attempt=1, kind="stock")
    return mail


@pytest.mark.parametrize(("form", "batch_size"), [*((form, None) for form in FORMS), ("advisory", 2)])
async def test_a_hung_row_keeps_its_key(stock: Stock, form: str, batch_size: int | None, dialect: str) -> None:
    # contract: R3
    mail = rows_with_one_key(stock, skip_missing(form, dialect), batch_size=batch_size)
    async with stock.worker():
        await wait_until_async(lambda: stock.failures)
        await stock.assert_only_first_has_started()
        await stock.assert_second_follows()
        await mail.until_empty()


async def test_a_row_keeps_its_key_after_its_worker_has_stopped(stock: Stock, form: str, dialect: str) -> None:
    # contract: R3, M6
    mail = rows_with_one_key(stock, form, times_out=False)
    async with stock.worker():
        await wait_until_async(lambda: stock.steps)
    if (form, dialect) == ("advisory", "sqlite"):
        with pytest.raises(StartRefused, match="another worker of this process"):
            async with stock.worker():
                pass
    else:
        async with stock.worker():
            await stock.assert_only_first_has_started()
    stock.may_end.set()
    await stock.until_closed()
    async with stock.worker():
        await mail.until_empty()
    assert stock.steps == ["start first", "end first", "start second", "end second"]


@only_logic
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("way", ["to_thread", "default executor", "named executor", "sync_to_async", "success"])
def test_a_call_on_the_applications_loop_keeps_the_lock(
    stock: Stock, way: str, run: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: R3
    threads: set[str] = set()
    coroutine_ends: list[str] = []

    def call(name: str) -> None:
        threads.add(threading.current_thread().name.partition("_")[0])
        stock.load(name, times_out=False)

    @stock.jobs.job(name="load", max_attempts=1, timeout=60, lock="stock")
    async def load(name: str) -> None:
        if way == "named executor":
            calling = asyncio.get_running_loop().run_in_executor(printer, call, name)
        else:
            function = sync_to_async(call) if way == "sync_to_async" else lambda name: asyncio.to_thread(call, name)
            calling = asyncio.ensure_future(function(name))
        await wait_until_async(lambda: f"start {name}" in stock.steps)
        try:
            if name == "first" and way == "success":
                calling.cancel()
            elif name == "first":
                time_out()
            with suppress(*[asyncio.CancelledError] * (way == "success")):
                await calling
        finally:
            coroutine_ends.append(name)

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        before = loop.run_in_executor
        if way == "default executor":
            loop.set_default_executor(printer)
        async with stock.worker():
            await wait_until_async(lambda: coroutine_ends)
            await stock.assert_only_first_has_started()
            await stock.assert_second_follows()
            assert (await stock.ended(first)).state == ("succeeded" if way == "success" else "dead")
        assert loop.run_in_executor == before

    first, _ = load.enqueue("first"), load.enqueue("second")
    with ThreadPoolExecutor(4, "printer") as printer:
        monkeypatch.setattr(SyncToAsync, "single_thread_executor", printer)  # with one thread, the calls take turns
        run(serve())
    assert (threads == {"printer"}) == (way not in {"to_thread", "success"})


@only_logic
def test_a_call_that_waits_for_a_busy_executor_never_starts_after_a_timeout(stock: Stock) -> None:
    # contract: R3
    @stock.jobs.job(name="load", max_attempts=1, timeout=60, lock="stock")
    async def load() -> None:
        time_out()
        await asyncio.to_thread(stock.steps.append, "started")

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        async with stock.worker():
            view = loop.run_in_executor(None, stock.may_end.wait, 2 * BOUND)
            job = load.enqueue()
            await wait_until_async(lambda: stock.row(job).state == "dead")
            stock.may_end.set()
            await view

    asyncio.run(serve())
    assert stock.steps == []


def test_a_call_keeps_its_lock_while_the_applications_loop_ends(stock: Stock) -> None:
    # contract: R3, M6
    ending = threading.Event()

    @stock.jobs.job(name="load", max_attempts=2, timeout=60, lock="stock")
    async def load() -> None:
        await asyncio.to_thread(stock.load, "first", times_out=False)

    async def serve() -> None:
        async with stock.app.lifespan():
            await wait_until_async(lambda: stock.steps)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:  # as `asyncio.run` does at its end
            task.cancel()
        ending.set()
        await asyncio.wait(others)

    load.enqueue()
    with ThreadPoolExecutor(1) as pool:
        program = pool.submit(asyncio.run, serve())
        wait_until(ending.is_set)
        asyncio.run(stock.until_renewed_twice())
        stock.may_end.set()
        program.result(BOUND)


@pytest.mark.parametrize("option", [{"lock": "stock"}, {"limit": "one"}], ids=["lock", "limit"])
async def test_a_success_stands_although_its_call_hangs(stock: Stock, option: dict[str, Any]) -> None:
    # contract: R3
    @stock.jobs.job(name="load", max_attempts=2, **HANGS, **option)
    async def load(name: str) -> None:
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, partial(stock.load, name, times_out=False))
        if name == "first":
            attempts.append(current.get())
            loop.call_soon(time_out)

    attempts: list[Any] = []
    first, _ = load.enqueue("first"), load.enqueue("second")
    async with stock.worker():
        await wait_until_async(lambda: stock.steps and attempts[0].stop.level is StopLevel.HUNG)
        await stock.assert_only_first_has_started()
        await stock.assert_second_follows()
        ended = await stock.ended(first)
    assert (ended.state, ended.attempt, stock.failures) == ("succeeded", 1, [])


@only_logic
async def test_a_success_does_not_wait_for_the_calls_of_a_task_that_runs_on(stock: Stock) -> None:
    # contract: R3
    tasks: list[asyncio.Task[None]] = []

    @stock.jobs.job(name="track", max_attempts=1, timeout=60, lock="stock")
    async def track() -> None:
        tasks.append(asyncio.create_task(asyncio.to_thread(stock.load, "first", times_out=False)))
        await wait_until_async(lambda: stock.steps)

    async with stock.worker():
        assert (await stock.ended(track.enqueue())).state == "succeeded"
        assert stock.steps == ["start first"]
        stock.may_end.set()
        await asyncio.wait(tasks)


@only_logic
@pytest.mark.parametrize("end", ["fails", "succeeds"])
async def test_a_tasks_call_keeps_the_lock_if_the_job_cancels_the_task(stock: Stock, end: str) -> None:
    # contract: R3
    tasks: list[asyncio.Task[None]] = []

    @stock.jobs.job(name="load", max_attempts=1, timeout=60, lock="stock")
    async def load(name: str) -> None:
        tasks.append(asyncio.create_task(asyncio.to_thread(stock.load, name, times_out=False)))
        await wait_until_async(lambda: f"start {name}" in stock.steps)
        tasks[-1].cancel()
        if end == "fails":
            raise KeyError

    load.enqueue_many(["first", "second"])
    async with stock.worker():
        await wait_until_async(lambda: stock.steps)
        await stock.assert_only_first_has_started()
        await stock.assert_second_follows()


def run_eagerly(main: Any) -> None:
    with asyncio.Runner() as runner:
        runner.get_loop().set_task_factory(asyncio.eager_task_factory)
        runner.run(main)


all_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run, run_eagerly], ids=["asyncio", "uvloop", "eager"])


class Client:
    """A shared client. Its first request starts a task that reads all replies, with a blocking call."""

    def __init__(self) -> None:
        self.wire = queue.SimpleQueue[asyncio.Future[None] | None]()
        self.reader: asyncio.Task[None] | None = None
        self.reads = 0

    def receive(self) -> asyncio.Future[None] | None:
        self.reads += 1
        return self.wire.get()

    async def read(self) -> None:
        while reply := await asyncio.to_thread(self.receive):
            reply.set_result(None)

    async def request(self) -> None:
        self.reader = self.reader or asyncio.create_task(self.read())
        self.wire.put(reply := asyncio.get_running_loop().create_future())
        await reply
        await wait_until_async(lambda: self.reads > 1)


@only_logic
@all_loops
@pytest.mark.parametrize("end", ["fails", "retries", "times out", "sleeps"])
def test_no_attempt_waits_for_a_shared_reader(stock: Stock, end: str, run: Callable[..., None]) -> None:
    # contract: R3
    client = Client()

    @stock.jobs.job(name="sync", max_attempts=2, timeout=60, lock="stock")
    async def sync(ctx: Context, name: str) -> None:
        await asyncio.gather(client.request())
        if name == "second":
            return
        if end == "sleeps":
            await ctx.asleep("pause", 0.05)
        elif ctx.attempt == 1:
            if end == "times out":
                time_out()
                await asyncio.Event().wait()
            raise Retry if end == "retries" else ConnectionError

    async def serve() -> None:
        async with stock.worker():
            try:
                assert [(await stock.ended(job)).state for job in jobs] == ["succeeded", "succeeded"]
            finally:
                client.wire.put(None)

    jobs = sync.enqueue_many(["first", "second"])
    run(serve())


@only_logic
async def test_a_success_does_not_wait_for_a_task_that_it_has_only_watched(stock: Stock) -> None:
    # contract: R3
    tasks: list[asyncio.Task[None]] = []

    @stock.jobs.job(name="track", max_attempts=1, timeout=60, lock="stock")
    async def track() -> None:
        tasks.append(asyncio.create_task(asyncio.to_thread(stock.load, "first", times_out=False)))
        reply = asyncio.ensure_future(wait_until_async(lambda: stock.steps))
        await asyncio.wait([reply, *tasks], return_when=asyncio.FIRST_COMPLETED)

    async with stock.worker():
        assert (await stock.ended(track.enqueue())).state == "succeeded"
        assert stock.steps == ["start first"]
        stock.may_end.set()
        await asyncio.wait(tasks)


@only_logic
@all_loops
@pytest.mark.parametrize("way", ["gather", "nested", "shield", "wait", "wait_for", "task group", "cycle"])
def test_a_call_that_the_job_was_awaiting_keeps_the_lock(stock: Stock, way: str, run: Callable[..., None]) -> None:
    # contract: R3
    coroutine_ends: list[str] = []

    async def write() -> None:
        await asyncio.to_thread(stock.load, "first", times_out=False)

    async def fail() -> None:
        await asyncio.sleep(0)  # an eager task would otherwise fail before the handler awaits anything
        await wait_until_async(lambda: stock.steps)
        raise ConnectionError

    async def nested() -> None:
        await asyncio.gather(asyncio.create_task(write()))

    async def watch(handler: Any) -> None:
        await asyncio.wait([handler, asyncio.create_task(write())])

    async def in_a_group() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(write())
            group.create_task(fail())

    ways: dict[str, Callable[[], Any]] = {
        "gather": lambda: asyncio.gather(fail(), write()),
        "nested": lambda: asyncio.gather(nested(), fail()),
        "shield": lambda: asyncio.shield(asyncio.to_thread(stock.load, "first")),
        "wait": lambda: asyncio.wait([asyncio.create_task(asyncio.to_thread(stock.load, "first"))]),
        "wait_for": lambda: asyncio.wait_for(asyncio.shield(asyncio.to_thread(stock.load, "first")), 60),
        "task group": in_a_group,
        "cycle": lambda: asyncio.gather(watch(asyncio.current_task()), fail()),
    }

    @stock.jobs.job(name="load", max_attempts=1, timeout=60, lock="stock")
    async def load(name: str) -> None:
        try:
            await (ways[way]() if name == "first" else asyncio.to_thread(stock.load, name))
        finally:
            coroutine_ends.append(name)

    async def serve() -> None:
        async with stock.worker():
            await wait_until_async(lambda: coroutine_ends)
            await stock.assert_only_first_has_started()
            await stock.assert_second_follows()

    load.enqueue_many(["first", "second"])
    run(serve())
