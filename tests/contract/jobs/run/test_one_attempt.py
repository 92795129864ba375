"""An interruption ends a job with one attempt, and no other job or row (J1)."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Snooze
from rowlock.errors import Stopped
from rowlock.worker.attempts.stray_tasks import current
from support.databases import Database
from support.live import Live
from support.proxy import Proxy
from support.queue_tables import Queue
from support.stops import is_asked_to_stop
from support.story import Table
from support.visitor import Visitor, by_name
from support.waiting import wait_until, wait_until_async

only_logic = pytest.mark.databases("sqlite", reason="J1: the database has no part in it")
on_servers = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V2: SQLite has no connection to lose")


def is_called_half_done(app: App, id_: int) -> set[bool]:
    """Return the answers of `explain`, `status` and the dashboard's pages."""
    visitor = Visitor(app.dashboard(authorize=by_name))
    texts = [visitor.text(path) for path in ("/", "/failures", f"/jobs/{id_}")]
    texts.append(app.jobs.explain(id_).sentence)
    texts.append(" ".join(problem.advice for problem in app.status().problems))
    return {"half done" in text for text in texts}


@only_logic
@pytest.mark.parametrize("source", ["the job", "the application"])
@pytest.mark.parametrize(
    ("max_attempts", "options", "state"),
    [(1, {}, "dead"), (1, {"count_interruptions": False}, "pending"), (3, {}, "pending")],
    ids=["one attempt", "on request", "the last of three"],
)
async def test_a_shutdown_spends_an_attempt_only_if_it_is_the_only_one(
    app_factory: Callable[..., App],
    database: Database,
    source: str,
    max_attempts: int,
    options: dict[str, Any],
    state: str,
) -> None:
    # contract: J1, M6, H4
    limits = {"max_attempts": max_attempts, "timeout": 60}
    settings = {"database": {"default": {"url": database.url}}, "runtime": {"shutdown_ms": 1}, "job": {"poll_ms": 10}}
    app = app_factory(settings=settings, **(limits if source == "the application" else {}))
    began = asyncio.Event()

    @app.job(name="export", backoff=0.001, **options, **(limits if source == "the job" else {}))
    async def export(ctx: Context) -> None:
        if ctx.attempt < max_attempts:
            raise ConnectionError
        began.set()
        await asyncio.Event().wait()

    id_ = export.enqueue().id
    async with app.worker():
        await wait_until_async(began.is_set)
    await app.aclose()
    assert app.jobs.get(id_).state == state
    assert is_called_half_done(app, id_) == {state == "dead"}


@pytest.mark.parametrize(("stored", "declared", "state"), [(1, 5, "dead"), (5, 1, "pending")])
async def test_the_attempts_of_the_enqueue_decide(
    live_factory: Callable[..., Live], stored: int, declared: int, state: str
) -> None:
    # contract: J1, M6
    web, live = live_factory(), live_factory(runtime={"shutdown_ms": 1})
    is_marked: list[bool] = []
    began = asyncio.Event()

    @live.jobs.job(name="pay", max_attempts=declared, timeout=60)
    async def pay() -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_marked.append(current.get().lease.in_shutdown)

    def signature() -> None: ...

    job = web.app.declare("pay", signature=signature, max_attempts=stored, timeout=60).enqueue()
    async with live.worker():
        await wait_until_async(began.is_set)
    assert (live.row(job).state, live.row(job).attempt) == (state, 1 if state == "dead" else 0)
    assert is_marked == [state == "pending"], "the mark refunds the attempt if the worker is killed"


@only_logic
async def test_a_job_that_has_raised_is_not_called_half_done(live: Live) -> None:
    # contract: H4
    @live.jobs.job(max_attempts=1, timeout=60)
    def charge() -> None:
        raise ConnectionError

    async with live.worker():
        record = await live.ended(charge.enqueue())
    assert (record.state, is_called_half_done(live.app, record.id)) == ("dead", {False})


@only_logic
async def test_a_job_that_stops_by_itself_resumes(live_factory: Callable[..., Live]) -> None:
    # contract: J1, R7, U6
    live, calls = live_factory(workers=5), Counter[str]()
    declare = live.jobs.job(max_attempts=1, timeout=60)

    def work(name: str, ctx: Context) -> None:
        calls[name] += 1
        if calls[name] == 1:
            wait_until(lambda: is_asked_to_stop(ctx))

    @declare
    def between_steps(ctx: Context) -> None:
        ctx.step("first", work, "first", ctx)
        ctx.step("second", calls.update, ["second"])

    @declare
    def cursor(ctx: Context, page: int = 0) -> None:
        if page == 0:
            work("page", ctx)
        try:
            ctx.raise_if_stopping()
        except Stopped:
            ctx.continue_as_new(page=1)

    @declare
    def poller(ctx: Context) -> Snooze | None:
        work("poll", ctx)
        try:
            ctx.raise_if_stopping()
        except Stopped:
            return Snooze(0)
        return None

    @declare
    def asleep(ctx: Context) -> None:
        ctx.step("before", calls.update, ["before"])
        ctx.sleep("pause", "1h")

    sleeper = asleep.enqueue()
    jobs = [job.enqueue() for job in (between_steps, cursor, poller)]
    async with live.worker():
        await wait_until_async(lambda: len(calls) == 4 and live.events_of("settled"))
    assert [row.state for row in live.rows()] == ["pending"] * 4
    async with live.worker():
        assert [(await live.ended(job)).state for job in jobs] == ["succeeded"] * 3
    assert live.app.jobs.get(sleeper.id).waits_for
    assert calls == {"before": 1, "first": 1, "second": 1, "page": 1, "poll": 2}


@pytest.mark.rest
async def test_short_jobs_survive_deploys(live: Live) -> None:
    # contract: J1, M6
    starts, deploys = list[int](), set(range(10, 110, 17))

    @live.jobs.job(max_attempts=1, timeout=60)
    def thread(number: int) -> None:
        starts.append(number)
        if number in deploys:
            deploys.remove(number)
            live.app.stop()  # some jobs are running now, and others are only claimed

    @live.jobs.job(max_attempts=1, timeout=60)
    async def task(number: int) -> None:
        thread.handler(number)

    jobs = [(thread if number % 2 else task).enqueue(number) for number in range(120)]
    while left := len(deploys):
        async with live.worker():
            await wait_until_async(lambda left=left: len(deploys) < left)
    async with live.worker():
        assert {(await live.ended(job)).state for job in jobs} == {"succeeded"}
    assert sorted(starts) == list(range(120))


async def test_a_row_with_one_attempt_is_handed_back(live_factory: Callable[..., Live], form: str) -> None:
    # contract: J1, M6
    live, began = live_factory(runtime={"shutdown_ms": 1}), asyncio.Event()
    mail = Queue(live, form, "attempt")

    @mail.subscribe(max_attempts=1, dead_letter=mail.letters(), timeout=60)
    async def send(body: str) -> None:
        began.set()
        await asyncio.Event().wait()

    mail.add("hello", attempt=1)
    async with live.worker():
        await wait_until_async(began.is_set)
    assert [(row.body, row.attempt) for row in mail.rows()] == [("hello", 1)]


def writers(live: Live, write: Callable[[sa.Connection], object]) -> dict[str, Any]:
    """Declare a job with one attempt for each way to get a transaction from Rowlock."""

    def thread(ctx: Context) -> None:
        write(ctx.connection)

    async def task(ctx: Context) -> None:
        await ctx.aconnection.run_sync(write)

    def step(ctx: Context) -> None:
        ctx.transaction("write", thread, ctx)

    async def astep(ctx: Context) -> None:
        await ctx.atransaction("write", task, ctx)

    declare = live.jobs.job
    return {
        each.__name__: declare(max_attempts=1, timeout=60, transactional=each in {thread, task})(each)
        for each in (thread, task, step, astep)
    }


@on_servers
@pytest.mark.rest
@pytest.mark.parametrize("kind", ["thread", "task", "step", "astep"])
async def test_only_a_cut_during_its_transaction_ends_a_job(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, kind: str
) -> None:
    # contract: J1, V2, H4
    with Proxy(database.url) as proxy:
        live, starts = Live(app_factory, database, url=proxy.url), list[None]()

        def cut_connections() -> None:
            proxy.mode("reset")
            proxy.mode("pass")

        def write(conn: sa.Connection) -> None:
            starts.append(None)
            if len(starts) == 3:
                cut_connections()
            conn.exec_driver_sql("SELECT 1")

        def ends() -> list[str]:
            """Leave out the requeue of a job whose transaction couldn't begin. `starts` shows that it hasn't run."""
            return [event.state for event in live.events_of("settled") if event.state != "pending"]

        jobs = writers(live, write)[kind].using(delay="1h").enqueue_many([None] * 3)
        async with live.worker():
            for number, job in enumerate(jobs, start=1):
                Table(engine).write("UPDATE rowlock_job SET run_at = created_at WHERE id = :id", id=job.id)
                await wait_until_async(lambda number=number: len(ends()) >= number)
                cut_connections()  # they are idle now
        assert ends() == ["succeeded", "succeeded", "dead"]
        assert len(starts) == 3
        assert is_called_half_done(live.app, jobs[2].id) == {True}


@on_servers
@pytest.mark.rest
@pytest.mark.parametrize("kind", ["thread", "task"])
async def test_a_job_whose_commit_has_arrived_is_not_announced_as_dead(
    app_factory: Callable[..., App], database: Database, kind: str
) -> None:
    # contract: J1, L8
    with Proxy(database.url) as proxy:
        live, deaths = Live(app_factory, database, url=proxy.url), list[Any]()
        live.app.on("dead")(deaths.append)
        job = writers(live, lambda _: proxy.after(b"COMMIT", "reset"))[kind].enqueue()
        async with live.worker():
            await wait_until_async(lambda: live.events_of("settled"))
        assert [(event.outcome, event.state) for event in live.events_of("settled")] == [("succeeded", "succeeded")]
        assert (live.row(job).state, deaths) == ("succeeded", [])
