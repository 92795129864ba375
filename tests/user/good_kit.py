"""What a user may write with the test kit: pyright in strict mode has nothing to say. Not run, only read."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, assert_type

import pytest
from sqlalchemy import Column, Connection, Engine, MetaData, String, Table
from sqlalchemy.ext.asyncio import AsyncEngine

from rowlock import App, Context, JobRecord, QueueTable, State, StopReason
from rowlock.testing import EnqueuedJob, TestApp, assert_idempotent, context, fault

app = App("sqlite:///news.db")


@dataclass(frozen=True)
class Publish:
    article: int


@app.job(max_attempts=5, timeout=30)
def publish(ctx: Context, input: Publish) -> None: ...


@app.job(max_attempts=5, timeout=30)
def cleanup() -> None: ...


@app.subscribe(QueueTable(Table("mails", MetaData(), Column("id", String, primary_key=True)), id="id"))
def send(row: dict[str, object], ctx: Context) -> None: ...


def test_publishes(rowlock_test: TestApp) -> None:
    publish.using(delay=timedelta(hours=2)).enqueue(Publish(1))
    assert_type(rowlock_test.drain(), int)
    rowlock_test.advance(hours=2)
    rowlock_test.advance(timedelta(hours=2))
    assert_type(rowlock_test.advance(60), datetime)
    rowlock_test.drain(limit=10)
    found = rowlock_test.assert_enqueued(publish, where={"article": 1}, count=1, key="k", queue="q", state="dead")
    assert_type(found, list[EnqueuedJob])
    assert_type(rowlock_test.enqueued(publish)[0].arguments, dict[str, Any])
    rowlock_test.refute_enqueued(cleanup, state=State.DEAD)
    for record, exception in rowlock_test.failures:
        assert_type(record, JobRecord)
        assert_type(exception, BaseException)
    assert_type(rowlock_test.now, datetime)
    with rowlock_test.worker(timeout=5):
        cleanup.enqueue()
    assert_idempotent(publish, Publish(1), lambda: [1])
    assert_idempotent(cleanup, None, list)
    assert_type(rowlock_test.engine(), Engine)
    rowlock_test.jobs.list(state="dead")


@pytest.mark.rowlock("postgresql")
async def test_on_a_server(rowlock_test: TestApp) -> None:
    assert_type(await rowlock_test.adrain(), int)


async def test_cases(engine: Engine, aengine: AsyncEngine, connection: Connection) -> None:
    with TestApp(app, now=datetime(2027, 1, 1, tzinfo=UTC), leases="declared") as t:
        assert_type(t, TestApp)
    with TestApp(app, engine=engine), TestApp(app, connection=connection), TestApp(app, engine={"reports": engine}):
        pass
    async with TestApp(app, engine=aengine) as t:
        await t.adrain(10)


def test_the_handler_alone() -> None:
    publish.handler(context(attempt=2), Publish(1))
    publish.handler(context(publish, stop_reason=StopReason.TIMEOUT), Publish(1))
    send.handler({"id": 1}, context(send, id="a row's", key="accounts-7"))
    with fault("claimed", RuntimeError()):
        pass
