"""An async caller's operation runs in a greenlet, which must behave like the caller's own coroutine."""

import asyncio
import gc
import weakref
from contextvars import ContextVar
from itertools import count
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.util import await_only

from rowlock import App
from rowlock.store.connections import operation
from rowlock.store.jobs import enqueue
from support.story import Table

request: ContextVar[str] = ContextVar("request")


@pytest.fixture
def app(app_factory: Any) -> App:
    return app_factory()


def declare(app: App, name: str) -> Any:
    return app.declare(name, max_attempts=1, timeout=5)


async def test_hooks_share_the_callers_context_variables_and_task(app: App) -> None:  # contract: E2
    job, seen = declare(app, "a"), []

    @app.on("enqueued")
    def note(_event: Any) -> None:
        seen.append((request.get(), asyncio.current_task()))
        request.set(f"{request.get()}, after the hook")

    async def send(name: str) -> tuple[str, Any]:
        request.set(name)
        await job.aenqueue()
        assert request.get() == f"{name}, after the hook"
        return name, asyncio.current_task()

    assert set(await asyncio.gather(send("ann"), send("bob"))) == set(seen)
    await app.aclose()


@pytest.mark.parametrize("kind", ["before_enqueue", "enqueued", "progress"])
async def test_a_hook_can_start_an_eager_task_that_enqueues(
    app: App, engine: sa.Engine, kind: str
) -> None:  # contract: E2
    order, audit, tasks = declare(app, "order"), declare(app, "audit"), []
    is_first = iter([True])

    def hook(*_: object) -> None:
        if next(is_first, False):
            tasks.append(asyncio.create_task(audit.using(detached=True).aenqueue(), eager_start=True))

    if kind == "before_enqueue":
        app.before_enqueue(hook)
    elif kind == "enqueued":
        app.on("enqueued")(hook)
    assert (await order.aenqueue()).created
    assert (await app.jobs.acancel(job="order", progress=hook)).count == 1
    assert (await tasks[0]).created
    assert len(Table(engine).rows()) == 2
    await app.aclose()


async def test_a_task_that_a_hook_starts_keeps_no_connection_alive(app: App, async_engine: Any) -> None:  # contract: E2
    job, tasks = declare(app, "a"), []
    app.on("enqueued")(lambda _event: tasks.append(asyncio.create_task(asyncio.Event().wait())))
    async with async_engine() as engine:
        async with engine.begin() as conn:
            await job.using(connection=conn).aenqueue()
            reference = weakref.ref(conn.sync_connection)
        del conn
        gc.collect()
        assert reference() is None
    tasks[0].cancel()
    await asyncio.wait(tasks)
    await app.aclose()


@pytest.mark.sql("postgresql", "mariadb", "mysql")
async def test_a_cancellation_at_any_call_leaves_all_jobs_or_none(
    app: App, engine: sa.Engine, async_engine: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: E2
    """The caller catches the cancellation, as after its own timeout, and commits."""
    calls = [declare(app, name).prepare() for name in "abc"]
    await app.aenqueue_many(calls)
    cancellable = operation.cancellable
    async with async_engine() as callers:
        for point in count():
            numbers = count()

            async def cancelled_at_point(call: Any, point: int = point, numbers: Any = numbers) -> Any:
                if next(numbers) == point:
                    call.close()
                    raise asyncio.CancelledError
                return await cancellable(call)

            monkeypatch.setattr(operation, "cancellable", cancelled_at_point)
            async with callers.begin() as conn:
                try:
                    await app.aenqueue_many(calls, connection=conn)
                    break
                except asyncio.CancelledError:
                    pass
            assert len(Table(engine).rows()) == 3
    assert point >= 2
    assert len(Table(engine).rows()) == 6
    await app.aclose()


@pytest.mark.databases("sqlite", reason="E2: the subject is the coroutine")
async def test_a_closed_coroutine_waits_for_no_clean_up(
    app: App, async_engine: Any, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: E2
    """Python closes the coroutine of a task that is dropped. Another `await` would raise RuntimeError."""
    calls = [declare(app, name).prepare() for name in "ab"]
    await app.aenqueue_many(calls)
    is_inserting = asyncio.Event()

    def insert_forever(*_: object) -> None:
        is_inserting.set()
        await_only(asyncio.Event().wait())

    monkeypatch.setattr(enqueue._Plan, "insert_mixed", insert_forever)
    async with async_engine() as engine, engine.begin() as conn:
        call = app.aenqueue_many(calls, connection=conn)
        task = asyncio.create_task(call)
        await is_inserting.wait()
        call.close()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    await app.aclose()
