"""Cancelling in the test kit, where advancing the clock simulates polls (X1, O4)."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Ack, App, Context, StopReason
from rowlock.testing import TestApp
from support.stops import catches_stop, is_asked_to_stop

Opened = Callable[[App], AbstractContextManager[TestApp]]


@pytest.fixture(params=["file", "engine", "connection"])
def opened(request: pytest.FixtureRequest, engine: sa.Engine, migrated_database: object) -> Opened:
    """Open a TestApp on its own file, on the test's engine, or in one connection of that engine."""

    @contextlib.contextmanager
    def in_connection(app: App) -> Iterator[TestApp]:
        with engine.connect() as connection, TestApp(app, connection=connection, allow_failures=True) as t:
            yield t

    ways: dict[str, Any] = {
        "file": lambda app: TestApp(app, allow_failures=True),
        "engine": lambda app: TestApp(app, engine=engine, allow_failures=True),
    }
    return ways.get(request.param, in_connection)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("gives_in", [False, True])
def test_a_record_that_is_cancelled_while_it_runs(opened: Opened, is_async: bool, gives_in: bool) -> None:
    # contract: X1, O4
    app = App("sqlite:////nowhere/at/all.db")
    seen: list[tuple[bool, StopReason | None]] = []

    async def task(ctx: Context) -> None:
        t.jobs.cancel(ctx.id)
        t.advance(seconds=1)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            seen.append((is_asked_to_stop(ctx), ctx.stop_reason))
            if gives_in:
                raise

    def thread(ctx: Context) -> Ack:
        t.jobs.cancel(ctx.id)
        assert not catches_stop(ctx)
        t.advance(seconds=1)
        seen.append((catches_stop(ctx), ctx.stop_reason))
        if gives_in:
            raise ValueError
        return Ack()

    job: Any = app.job(max_attempts=3, timeout=60, name="job")(task if is_async else thread)
    with opened(app) as t:
        done = job.using(key="k").enqueue()
        assert t.drain() == 1
        record = t.jobs.get(done.id)
        assert t.failures == []
        other = job.using(key="k", delay=60).enqueue()
        assert t.jobs.cancel(other.id) == "cancelled"
        t.advance(minutes=2)
        assert t.drain() == 0
    assert seen == [(True, StopReason.CANCELLED)]
    assert record.state == ("cancelled" if gives_in else "succeeded")


def test_a_handler_that_cancels_its_own_record_and_fails_is_not_tried_again(opened: Opened) -> None:
    # contract: X1, O4
    app = App("sqlite:////nowhere/at/all.db")

    @app.job(max_attempts=3, timeout=60, name="job")
    def job(ctx: Context) -> None:
        t.jobs.cancel(ctx.id)
        raise ValueError

    with opened(app) as t:
        done = job.enqueue()
        assert t.drain() == 1
        assert t.jobs.get(done.id).state == "cancelled"
        t.advance(hours=1)
        assert t.drain() == 0
