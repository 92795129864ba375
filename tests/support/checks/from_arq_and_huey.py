"""Checks of docs/guides/switch/from-arq-and-huey.md."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any, cast

import pytest

from rowlock import App, Context, Dead, Retry, Snooze
from rowlock.testing import TestApp
from support.checks import printed


def the_rows_for_arq(page: Any) -> None:
    @asynccontextmanager
    async def lifespan() -> AsyncGenerator[dict[str, str]]:
        yield {"client": "shared"}

    app = App("sqlite:///arq.db", max_attempts=5, timeout=300, lifespan=lifespan)

    @app.job(name="flaky", keep_result="1h", dedupe_for="1h")
    async def flaky(ctx: Context) -> str:
        if ctx.attempt == 1:
            raise Retry(delay=60)
        if ctx.attempt == 2:
            raise ValueError
        return f"{ctx.id} {ctx.attempt} {ctx.state['client']}"

    @app.job(name="weekly", schedule="0 3 * * MON")
    async def weekly(ctx: Context) -> None:
        print(f"{ctx.run_at:%a %H %Z}")

    with TestApp(app, allow_failures=True, now=datetime(2027, 3, 2, tzinfo=UTC)) as t:
        job = flaky.using(key="k", queue="default", run_at=t.now).enqueue()
        late = flaky.using(expires=30).enqueue()
        for _ in range(3):
            t.drain()
            t.advance(seconds=60)
        assert flaky.result(job.id) == f"{job.id} 3 shared"
        assert not flaky.using(key="k").enqueue().created
        assert t.jobs.get(late.id).error_category == "expired"
        t.advance(days=7)
        assert printed(t.drain) == ["Mon 03 UTC"]

    async def read_and_cancel() -> None:
        assert await page.send_invoice.await_result(page.job.id, timeout=10) == "invoice 7"
        delayed = await page.send_invoice.using(delay=600).aenqueue(8)
        await page.app.jobs.acancel(delayed.id)
        assert (await page.app.jobs.aget(delayed.id)).state == "cancelled"

    page.app.run_burst()
    asyncio.run(read_and_cancel())


def the_rows_for_huey(_page: Any) -> None:
    app = App("sqlite:///huey.db", max_attempts=5, timeout=30)
    app.limit("mail", rate=60, every=60)
    failures: list[type] = []

    @app.on_failure
    def note(error: BaseException, _ctx: Context) -> None:
        failures.append(type(error))

    @app.job(name="mail", limit="mail", lock="report", keep_result="1h")
    def mail(order: int) -> int:
        print(order)
        return order

    @app.job(name="fail", backoff=60)
    def fail(how: str) -> None:
        raise {"error": ValueError(), "snooze": Snooze(60), "dead": Dead("reason")}[how]

    with pytest.raises(TypeError):
        cast("Any", mail)(7)
    assert mail.handler(7) == 7
    with TestApp(app, allow_failures=True) as t:
        job = mail.using(priority=2).enqueue(2)
        mail.using(priority=1).enqueue(1)
        app.jobs.cancel(mail.enqueue(3).id)
        assert printed(t.drain) == ["1", "2"]
        assert mail.wait_result(job.id, timeout=10) == 2

        ids = [fail.enqueue(how).id for how in ("error", "snooze", "dead")]
        runs: list[int] = []
        for _ in range(6):
            runs.append(t.drain())
            t.advance(seconds=60)
        assert runs == [3, 2, 2, 2, 2, 1]
        assert [t.jobs.get(id).state for id in ids] == ["dead", "pending", "dead"]
        assert failures.count(ValueError) == 5
