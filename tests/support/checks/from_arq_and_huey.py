"""Checks of docs/guides/switch/from-arq-and-huey.md."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast

import pytest

from rowlock import App, Backoff, BatchEnded, Context, Cron, Dead, Every, Retry, Snooze
from rowlock.testing import TestApp
from support.checks import printed
from support.django_site import Site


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
        assert t.jobs.get(late.id).category == "expired"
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


def the_rows_for_dramatiq(_page: Any) -> None:
    app = App("sqlite:///dramatiq.db", max_attempts=21, timeout="10m")
    dead: list[str | None] = []
    app.on("dead")(lambda event: dead.append(event.job))

    def twenty_waits(backoff: Backoff) -> timedelta:
        return sum(map(backoff.delay, range(1, 21)), timedelta())

    settings = app.settings.job
    default = Backoff(settings.retry_base_ms / 1000, settings.retry_max_ms / 1000)
    assert twenty_waits(default) < timedelta(minutes=70)
    assert twenty_waits(Backoff(base="15s", cap="1d")) > timedelta(weeks=1)
    assert app.settings.runtime.shutdown_ms == 30_000

    @app.job(name="double", keep_result="10m", expires="1h")
    def double(number: int) -> int:
        if number < 0:
            raise Dead("reason")
        return 2 * number

    @app.job(name="pipeline", keep_result="10m")
    def pipeline(ctx: Context, number: int) -> int:
        return ctx.child("second", double.prepare(ctx.child("first", double.prepare(number))))

    @app.job(name="completion")
    def completion(batch: BatchEnded) -> None:
        print(batch.succeeded, batch.dead)

    assert double.priority == 100
    with TestApp(app, allow_failures=True) as t:
        assert pipeline.wait_result(pipeline.enqueue(1).id, timeout=10) == 4
        with app.batch(then=completion) as batch:
            double.using(batch=batch).enqueue_many([1, -1])
        assert printed(t.drain) == ["1 1"]
        assert dead == ["double"]


def the_rows_for_apscheduler(page: Any) -> None:
    new_year = datetime(2027, 1, 1, tzinfo=UTC)  # a Friday

    def first(when: Cron | Every) -> str:
        return f"{next(iter(when.between(new_year + timedelta(hours=1)))):%a %d %H:%M}"

    days = ["0 0 * * 0", "0 0 15 * MON", "0 0 L * *", "0 0 * * MON#1", "0 0 * * FRI#L"]
    assert [first(Cron(each))[:6] for each in days] == ["Sun 03", "Mon 04", "Sun 31", "Mon 04", "Fri 29"]
    assert first(Every("6h")) == "Fri 01 06:00"
    assert page.app.schedules.get("weekly_report").description.endswith("(Europe/Berlin)")

    app = App("sqlite:///apscheduler.db", max_attempts=1, timeout="1h")

    @app.job(name="report")
    def report(region: str) -> None:
        print(region)

    app.schedule("default", report.prepare("default"), "0 6 * * *")
    app.schedule("none", report.prepare("none"), "0 6 * * *", catch_up="none", overlap="skip")
    app.schedule("latest", report.prepare("latest"), ["0 6 * * *", "0 5 * * *"], catch_up="latest")
    app.schedule("grace", report.using(expires="1h").prepare("grace"), "0 6 * * *", catch_up="latest")
    with TestApp(app, allow_failures=True, now=new_year) as t:
        assert printed(t.drain) == []
        t.advance(days=10, hours=6, minutes=30)
        ran = printed(t.drain)
        assert [ran.count(each) for each in ("default", "none", "latest", "grace")] == [7, 0, 2, 1]
        t.advance(days=1, hours=1)
        assert "grace" not in printed(t.drain)

        for region in ("first", "ignored"):
            report.using(run_at=t.now, key="r7").enqueue(region)
        assert printed(t.drain) == ["first"]
        report.using(run_at=t.now, key="r7").enqueue("replaced")
        app.jobs.cancel(key="r7")
        report.using(run_at=t.now, key="r7").enqueue("second")
        app.schedules.run("none")
        assert printed(t.drain) == ["second", "none"]


_DJANGO_TASKS = """

@task(max_attempts=1)
def chain():
    ctx = rowlock.current_context()
    ctx.child("first", decline.prepare())
    ctx.child("second", write.prepare("after the failure"))


@task(max_attempts=100, backoff=60)
def group():
    return rowlock.current_context().children("all", [echo.prepare(1), echo.prepare(2)])


@task(schedule=rowlock.Every("5m"))
def often():
    pass
"""
_DJANGO_SCRIPT = """
    from datetime import timedelta
    import pytest

    assert (tasks.echo.call(7), app.schedules.put("w7", tasks.write.prepare("w7"), "30 2 * * *")) == (7, True)
    assert app.schedules.get("w7").description == "at 02:30 (Asia/Tokyo)"
    chain, group = tasks.chain.enqueue(), tasks.group.using(timeout=60, queue_name="mail").enqueue()
    app.schedules.run("w7")
    with pytest.raises(ValueError):
        group.return_value
    with app.worker_thread():
        assert (finished(chain).status, finished(group).status) == ("FAILED", "SUCCESSFUL")
        wait_until(texts, 60)
    assert (tasks.group.get_result(group.id).return_value, texts()) == ([1, 2], ["w7"])
    echo = app.declared_jobs["shop.tasks.echo"]
    assert (echo.max_attempts, echo.timeout) == (3, timedelta(hours=1))
"""


def the_rows_for_django_q2(_page: Any) -> None:
    site = Site(Path.cwd(), f"sqlite:///{Path.cwd()}/django.db")
    with (site.folder / "shop/tasks.py").open("a") as file:
        file.write(_DJANGO_TASKS)
    site.run(_DJANGO_SCRIPT, migrate=True)
