import asyncio
import contextvars
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App, Context, Job, State
from rowlock.errors import DirectCall, EncodeError, KitError, MissingDriver, WrongDatabase
from rowlock.testing import TestApp, databases
from support.waiting import Signal


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in which a TestApp creates its files."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


@pytest.fixture
def app(temporary: Path) -> App:
    return App("sqlite:////nowhere/at/all.db")


ran: contextvars.ContextVar[str] = contextvars.ContextVar("ran", default="")


def chain(app: App, name: str = "chain") -> Job[None, Any]:
    """Declare a job that enqueues itself once more."""

    @app.job(max_attempts=1, timeout=30, name=name)
    async def link(ctx: Context) -> None:
        if ctx.key == "first":
            await link.using(key="second").aenqueue()

    return link


# --- X5 ------------------------------------------------------------------------------------------------------


def test_a_test_app_without_jobs_needs_no_database(app: App, temporary: Path) -> None:
    # contract: X5
    threads = set(threading.enumerate())
    with TestApp(app) as t:
        t.advance(hours=1)
        assert t.drain() == 0
        assert t.failures == []
        assert list(temporary.iterdir()) == []
        assert set(threading.enumerate()) == threads


def test_a_test_app_leaves_no_file_and_no_thread(app: App, temporary: Path) -> None:
    # contract: X5
    threads = set(threading.enumerate())
    job = chain(app)
    with TestApp(app) as t:
        job.using(key="first").enqueue()
        assert t.drain() == 2
        with t.engine().connect() as connection:
            assert connection.execute(sa.text("SELECT count(*) FROM rowlock_job")).scalar_one() == 2
        assert t.url().drivername == "sqlite"
        assert Path(str(t.url().database)).is_relative_to(temporary)
    assert list(temporary.iterdir()) == []
    assert set(threading.enumerate()) == threads


def test_a_secret_that_the_settings_refer_to_is_not_needed(temporary: Path) -> None:
    # contract: X1
    app = App(settings={"database": {"default": {"url": {"env": "NOT_SET_IN_TESTS"}}}, "runtime": {"mode": "api"}})
    job = chain(app)
    with TestApp(app) as t:
        job.using(key="first").enqueue()
        assert t.drain() == 2


def test_test_apps_may_end_in_any_order(app: App) -> None:
    # contract: X5
    job = chain(app)
    first, second = TestApp(app), TestApp(app)
    first.__enter__()
    second.__enter__()
    job.using(key="of the second").enqueue()
    first.__exit__(None, None, None)
    job.using(key="of the second too").enqueue()
    assert len(second.enqueued(job)) == 2
    second.__exit__(None, None, None)
    with TestApp(app) as third:
        assert third.enqueued(job) == []


async def test_test_apps_of_one_loop_run_beside_each_other(app: App) -> None:
    # contract: X5
    job = chain(app)
    both = asyncio.Barrier(2)

    async def case(number: int) -> int:
        async with TestApp(app) as t:
            await both.wait()
            for _ in range(number):
                await job.aenqueue()
            await job.using(key="first").aenqueue()
            await both.wait()
            drained = await t.adrain()
            await both.wait()
            assert len(t.enqueued(job)) == drained
            return drained

    assert await asyncio.gather(case(1), case(2)) == [3, 4]


def test_a_thread_of_the_test_belongs_to_the_case(app: App) -> None:
    # contract: X5
    job = chain(app)
    with TestApp(app) as t:
        thread = threading.Thread(target=job.enqueue)
        thread.start()
        thread.join()
        assert len(t.enqueued(job)) == 1


def test_applications_are_isolated(app: App) -> None:
    # contract: X5
    other = App("sqlite:////nowhere/else.db")
    job, same = chain(app), chain(other)
    with TestApp(app) as t, TestApp(other) as u:
        job.using(key="first").enqueue()
        same.enqueue()
        assert (t.drain(), u.drain()) == (2, 1)


# --- the block -----------------------------------------------------------------------------------------------


def test_outside_of_its_block_a_test_app_is_closed(app: App) -> None:
    # contract: X1, Z1
    job = chain(app)
    t = TestApp(app)
    for use in (t.drain, lambda: t.enqueued(job), t.engine, lambda: t.jobs):
        with pytest.raises(KitError, match="with TestApp"):
            use()
    with t, pytest.raises(KitError, match="already open"):
        t.__enter__()
    with pytest.raises(KitError, match="with TestApp"):
        t.drain()
    with t:
        t.refute_enqueued(job)


def test_a_test_app_needs_an_application() -> None:
    # contract: X1, Z1
    wrong: Any = "newsroom.main:app"
    with pytest.raises(TypeError, match=r"rowlock\.App"):
        TestApp(wrong)
    with pytest.raises(ValueError, match='"largest" or "declared"'):
        TestApp(App(), leases=wrong)


def test_a_drain_may_not_be_called_by_a_handler(app: App) -> None:
    # contract: X1, X2
    @app.job(max_attempts=1, timeout=30)
    def sync() -> None:
        t.drain()

    @app.job(max_attempts=1, timeout=30)
    async def coroutine() -> None:
        await t.adrain()

    with TestApp(app) as t:
        sync.enqueue()
        coroutine.enqueue()
        assert t.drain() == 2
        assert [str(failure.exception)[:32] for failure in t.failures] == ["This TestApp is already draining"] * 2


def test_a_drain_keeps_the_context_of_the_test_to_itself(app: App) -> None:
    # contract: X1
    seen: list[str] = []

    @app.job(max_attempts=1, timeout=30)
    async def look() -> None:
        seen.append(ran.get())
        ran.set("by the handler")

    with TestApp(app) as t:
        for value in ("one", "two"):
            token = ran.set(value)
            look.enqueue()
            t.drain()
            assert ran.get() == value
            ran.reset(token)
    assert seen == ["", ""], "as in a worker"


def test_a_test_app_keeps_the_threads_event_loop(app: App) -> None:
    # contract: X1
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    try:
        with TestApp(app) as t:
            t.drain()
        assert asyncio.get_event_loop() is loop
    finally:
        asyncio.set_event_loop(None)
        loop.close()


def test_an_endless_chain_ends_at_the_limit(app: App) -> None:
    # contract: X1, X2
    @app.job(max_attempts=1, timeout=30)
    async def endless() -> None:
        await endless.aenqueue()

    with TestApp(app) as t:
        endless.enqueue()
        assert t.drain(limit=50) == 50
        t.assert_enqueued(endless, state=State.PENDING, count=1)


# --- failures ------------------------------------------------------------------------------------------------


@pytest.fixture
def failing(app: App) -> Any:
    @app.job(max_attempts=3, timeout=30, name="fails")
    def fails() -> None:
        raise ValueError("no paper")

    return fails


def test_an_unchecked_failure_fails_the_test(app: App, failing: Any) -> None:
    # contract: X1
    says = r"(?s)1 attempt failed.*fails #1, attempt 1: ValueError: no paper.*allow_failures=True"
    with pytest.raises(AssertionError, match=says) as failed, TestApp(app) as t:
        failing.enqueue()
        assert t.drain() == 1
    assert isinstance(failed.value.__cause__, ValueError)  # so that the handler's traceback is shown

    with pytest.raises(AssertionError, match="attempt 2"), TestApp(app) as t:
        failing.enqueue()
        t.drain()
        assert len(t.failures) == 1
        t.advance(hours=1)
        t.drain()


def test_a_failure_can_be_inspected_or_allowed(app: App, failing: Any) -> None:
    # contract: X1
    with TestApp(app) as t:
        failing.enqueue()
        t.drain()
        assert [str(error) for _, error in t.failures] == ["no paper"]
    with TestApp(app, allow_failures=True) as t:
        failing.enqueue()
        t.drain()


def test_a_failing_test_shows_its_failed_handlers(app: App, failing: Any, caplog: pytest.LogCaptureFixture) -> None:
    # contract: X1
    with pytest.raises(KeyError) as failed, TestApp(app) as t:
        failing.enqueue()
        t.drain()
        raise KeyError("what the handler should have made")
    assert ("no paper" in caplog.messages[-1], vars(failed.value)) == (True, {})


# --- the application's own engine ----------------------------------------------------------------------------


@pytest.mark.parametrize("was_used", [False, True])
def test_nothing_reaches_the_engine_that_the_application_was_given(tmp_path: Path, was_used: bool) -> None:
    # contract: X1
    production = sa.create_engine(f"sqlite:///{tmp_path / 'production.db'}")
    if was_used:
        production.connect().close()
    app = App(production)

    @app.job(max_attempts=1, timeout=30, name="careless")
    def careless() -> None:
        with production.begin() as connection:
            connection.execute(sa.text("CREATE TABLE receipt (id INTEGER)"))

    with TestApp(app) as t:
        careless.enqueue()
        t.drain()
        [(_, error)] = t.failures
        assert isinstance(error, KitError)
        assert "ctx.session" in str(error)
        assert "TestApp(app, engine=engine)" in str(error)
    assert sa.inspect(production).get_table_names() == []

    with TestApp(app, engine=production) as t:
        careless.enqueue()
        t.drain()
    assert "receipt" in sa.inspect(production).get_table_names()
    production.dispose()


async def test_nothing_reaches_an_async_engine_either(tmp_path: Path) -> None:
    # contract: X1
    production = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'production.db'}")
    async with production.connect(), TestApp(App(production)):
        with pytest.raises(KitError, match="database 'default'"):
            async with production.connect():
                pass
    async with production.connect():
        pass
    await production.dispose()


# --- no serve() ----------------------------------------------------------------------------------------------


@pytest.fixture
def case(app: App) -> Iterator[TestApp]:
    with TestApp(app) as t:
        yield t


async def test_a_test_app_has_no_worker(app: App, case: TestApp) -> None:
    # contract: X1
    with pytest.raises(KitError, match=r"can't be used with a TestApp.*await adrain\(\)"):
        async with app.worker():
            pass
    with pytest.raises(KitError, match=r"can't be used with a TestApp"), app.worker_thread():
        pass


async def test_an_asgi_application_starts_without_a_worker(app: App, case: TestApp) -> None:
    # contract: X1
    job = chain(app)
    async with app.lifespan():
        await job.using(key="first").aenqueue()
        case.assert_enqueued(job, state="pending", count=1)
    assert await case.adrain() == 2


def test_a_job_cannot_be_called(app: App, case: TestApp) -> None:
    # contract: X4
    job: Any = chain(app)
    with pytest.raises(DirectCall, match=r"\.handler"):
        job()


def test_a_drain_says_which_driver_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:  # contract: X1, L8
    app = App("postgresql://db.example/shop")

    @app.job(name="looped", max_attempts=3, timeout=5, transactional=True)
    async def looped() -> None: ...

    monkeypatch.setitem(sys.modules, "aiosqlite", None)
    with TestApp(app) as t:
        assert t.drain() == 0  # the driver is needed only when the job runs
        looped.enqueue()
        with pytest.raises(MissingDriver, match="sqlite-async"):
            t.drain()


def test_another_engine_is_refused_with_both_paths_and_a_hint(
    app: App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: X1
    @app.job(max_attempts=1, timeout=30)
    def job() -> None: ...

    monkeypatch.chdir(tmp_path)
    engine = create_engine("sqlite:///own.db", poolclass=NullPool)
    with TestApp(app) as t, engine.begin() as connection:
        with pytest.raises(WrongDatabase) as refused:
            job.using(connection).enqueue()
        for part in (str(tmp_path / "own.db"), t.url().database, "t.engine()"):
            assert part in str(refused.value)


def test_a_case_keeps_the_payload_limit_and_full_errors() -> None:
    app = App("sqlite:///unused.db", errors="full", settings={"job": {"payload_max": 100}})

    @app.job(name="fail", max_attempts=1, timeout=5)
    def fail(text: str) -> None:
        raise ValueError(text)

    with TestApp(app) as case:
        with pytest.raises(EncodeError, match="payload_max"):
            fail.enqueue("x" * 100)
        id_ = fail.enqueue("out of paper").id
        case.drain()
        assert "out of paper" in str(case.jobs.get(id_).error_summary)
        assert len(case.failures) == 1


async def test_the_first_sync_and_the_first_async_enqueue_can_happen_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: X1
    app = App("sqlite:///unused.db")
    is_setting_up, has_submitted = Signal(), Signal()

    @app.job(max_attempts=1, timeout=5)
    def mail(number: int) -> None: ...

    def migrated_file(original: Any = databases._migrated_file) -> bytes:
        is_setting_up.set()
        has_submitted.wait()
        return original()

    monkeypatch.setattr(databases, "_migrated_file", migrated_file)
    async with TestApp(app) as t:
        in_thread = asyncio.create_task(asyncio.to_thread(mail.enqueue, 1))
        await is_setting_up.wait_async()
        on_loop = asyncio.create_task(mail.aenqueue(2))
        await asyncio.sleep(0)  # it is with the writer thread now
        has_submitted.set()
        await asyncio.gather(in_thread, on_loop)
        t.assert_enqueued(mail, count=2)
