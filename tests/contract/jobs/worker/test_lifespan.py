"""The lifespan opens before the first claim and closes after the last attempt (K6)."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from rowlock import App, Context, JobGroup
from rowlock.errors import DeclarationError
from rowlock.testing import TestApp, context
from support.waiting import Signals, wait_until, wait_until_async


class Shared:
    """The lifespan of an application, two jobs that use what it yields, and what happened in which order."""

    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.jobs = JobGroup()
        self.signals = Signals()

        @self.jobs.job(max_attempts=1, timeout=30, name="thread")
        def thread(ctx: Context) -> None:
            self.calls.append(("thread", ctx.state.client))

        @self.jobs.job(max_attempts=1, timeout=30, name="task")
        async def task(ctx: Context) -> None:
            self.signals["runs"].set()
            await self.signals["go on"].wait_async()
            self.calls.append(("task", ctx.state.client))

        self.thread, self.task = thread, task

    @asynccontextmanager
    async def open(self) -> AsyncIterator[SimpleNamespace]:
        async with asyncio.timeout(60):  # can only be left by the task that has entered it
            self.calls.append("opened")
            yield SimpleNamespace(client="client")
            self.calls.append("closed")


@pytest.fixture
def shared() -> Shared:
    return Shared()


async def test_the_lifespan_opens_first_and_closes_after_the_last_attempt(
    app_factory: Callable[..., App], shared: Shared
) -> None:
    # contract: K6
    app = app_factory(shared.jobs, lifespan=shared.open)
    shared.thread.enqueue()
    shared.task.enqueue()
    async with app.worker():
        await shared.signals["runs"].wait_async()
        await wait_until_async(lambda: len(shared.calls) == 2)
        app.stop()
        await wait_until_async(lambda: app.health()["status"] == "draining")
        shared.signals["go on"].set()
    assert shared.calls == ["opened", ("thread", "client"), ("task", "client"), "closed"]
    await app.aclose()


def test_threaded_workers_and_test_drains_run_the_lifespan(app_factory: Callable[..., App], shared: Shared) -> None:
    # contract: K6, X1
    app = app_factory(shared.jobs, lifespan=shared.open)
    shared.thread.enqueue()
    with app.worker_thread():
        wait_until(lambda: len(shared.calls) == 2)
    with TestApp(app) as case:
        shared.thread.enqueue()
        case.drain()
    assert shared.calls == ["opened", ("thread", "client"), "closed"] * 2


async def test_nothing_is_claimed_if_the_lifespan_fails_to_open(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: K6
    @asynccontextmanager
    async def fails() -> AsyncIterator[None]:
        raise OSError("no route to the partner")
        yield

    app = app_factory(jobs, lifespan=fails)
    record = ping.enqueue()
    with pytest.raises(OSError, match="no route"):
        async with app.worker():
            pass
    assert "the worker can't start, because the lifespan of App(…) failed" in caplog.text
    assert app.jobs.get(record.id).state == "pending"
    await app.aclose()


async def test_claiming_stops_if_the_lifespan_ends_early(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: K6, H1
    signals = Signals()

    async def refresh() -> None:
        await signals["fail"].wait_async()
        raise OSError

    @asynccontextmanager
    async def shared() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            group.create_task(refresh())
            yield

    app = app_factory(jobs, lifespan=shared)
    async with app.worker():
        signals["fail"].set()
        await wait_until_async(lambda: app.health()["status"] != "ok")
        record = ping.enqueue()
    assert app.jobs.get(record.id).state == "pending"
    assert "the lifespan of App(…) ended" in caplog.text
    await app.aclose()


async def test_an_error_on_close_is_logged(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: K6
    @asynccontextmanager
    async def fails() -> AsyncIterator[None]:
        yield
        raise OSError

    app = app_factory(jobs, lifespan=fails)
    async with app.worker():
        pass
    assert [(line.getMessage(), line.exc_info and line.exc_info[0]) for line in caplog.records] == [
        ("the lifespan of App(…) failed", OSError)
    ]
    await app.aclose()


def test_an_invalid_lifespan_is_refused() -> None:
    # contract: K6, J5
    async def undecorated() -> AsyncIterator[None]:
        yield

    @asynccontextmanager
    async def of_fastapi(app: object) -> AsyncIterator[None]:
        yield

    for wrong in (undecorated, of_fastapi, of_fastapi(None), "lifespan"):
        with pytest.raises(DeclarationError, match=r"App can't use lifespan=.*@asynccontextmanager"):
            App("sqlite:///a.db", lifespan=wrong)  # type: ignore[arg-type]


def test_a_unit_test_can_supply_lifespan_state() -> None:
    # contract: K6
    shared = Shared()
    shared.thread.handler(context(state=SimpleNamespace(client="fake")))
    assert shared.calls == [("thread", "fake")]
