"""A failing job or row is visible until it has ended, also behind a backlog (O8)."""

import asyncio
import html
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from rowlock import App, JobGroup
from rowlock.store.history import Counters, add_counters
from rowlock.store.workers import write_alive
from rowlock.worker.maintenance import row_reporter
from rowlock.worker.maintenance.history_writer import HistoryWriter
from support.cli import commands
from support.jobtable import JobTable
from support.live import Live
from support.metrics import counted
from support.queue_tables import Queue
from support.visitor import Visitor, by_name
from support.waiting import wait_until_async

TIMEOUT: dict[str, Any] = {"error_category": "failed", "error_class": "bank.Timeout"}


def ago(**parts: float) -> datetime:
    return datetime.now(UTC) - timedelta(**parts)


def kinds(app: App) -> dict[str, bool]:
    return {each.kind: each.needs_attention for each in app.status().problems}


def failing_gauge(app: App) -> float:
    return next(each.value() for each in counted(app) if each.name == "rowlock_failing_jobs")


@pytest.mark.sql
async def test_a_backlog_does_not_hide_an_outage(
    live_factory: Callable[..., Live], capsys: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O8, D1, H6
    live = live_factory(workers=2)
    app = live.app
    calls: list[int] = []
    is_over = asyncio.Event()

    @live.jobs.job(name="charge", max_attempts=5, timeout=300)
    async def charge(order: int) -> None:
        calls.append(order)
        if len(calls) > 12:
            await is_over.wait()
        if not is_over.is_set():
            raise ConnectionError

    def check_outage(cli: Any) -> None:
        assert kinds(app) == {"retrying": True}
        [group] = app.jobs.failures(retrying=True)
        assert (group.error_class, group.count, failing_gauge(app)) == ("ConnectionError", 12, 12)
        assert app.metrics()["rowlock_failed_attempts"].value(job_name="charge") == 12
        assert "it has failed before" in app.jobs.explain(group.latest.id).sentence
        ada = Visitor(app.dashboard(authorize=by_name))
        assert "1 problem needs you 12 jobs are failing: charge (ConnectionError)" in ada.text("/").replace(" live", "")
        [cancel] = re.findall(r'href="([^"]*action=cancel[^"]*)"', ada.get("/failures").text)
        assert "Cancel 12 jobs" in ada.text(html.unescape(cancel))
        status = cli("status", "bank:app", "--json").json
        assert [(each["retrying"], each["failing"]) for each in status["databases"]] == [(0, 12)]
        assert status["problems"][-1]["command"] == "rowlock jobs list --failing bank:app"
        assert cli("jobs", "list", "--failing", "bank:app").out.count("ConnectionError") == 12
        assert re.search(r"pending +28 +28 +0 +0 +0 +12\n", cli("jobs", "counts", "bank:app").out)

    (tmp_path / "bank.py").write_text(f"from rowlock import App\napp = App({live.database.url!r})")
    monkeypatch.chdir(tmp_path)
    charge.enqueue_many(range(30))
    async with live.worker():
        await wait_until_async(lambda: len(calls) == 14 and len(live.events_of("settled")) == 12)
        with commands(capsys, tmp_path) as cli:
            await asyncio.to_thread(check_outage, cli)
        is_over.set()
        await wait_until_async(lambda: all(row.state == "succeeded" for row in live.rows()))
    assert (app.jobs.failures(retrying=True), failing_gauge(app)) == ((), 0)


@pytest.mark.sql
def test_only_jobs_with_an_earlier_failure_are_failing(
    app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: O8
    app = app_factory(JobGroup())
    retrying = table.add(attempt=1, run_at=ago(hours=-1), **TIMEOUT)
    due_again = table.add(attempt=1, run_at=ago(seconds=1), **TIMEOUT)
    [running_again] = table.running(**TIMEOUT)
    table.change(running_again.id, attempt=2)
    table.add()
    table.add(run_at=ago(hours=-1))
    table.running()
    table.add(attempt=2, state="succeeded")
    app.jobs.replay(*table.dead(attempt=3, **TIMEOUT))
    assert [each.id for each in app.jobs.list(failing=True).items] == [running_again.id, *due_again, *retrying]
    assert [each.count for each in app.jobs.failures(retrying=True)] == [3]
    assert {each.state: each.failing for each in app.jobs.counts()} == {"pending": 2, "running": 1, "succeeded": 0}
    assert app.jobs.cancel(failing=True, dry_run=True).count == 3


@pytest.mark.sql
async def test_a_row_is_failing_while_it_is_due_again(live_factory: Callable[..., Live], form: str) -> None:
    # contract: O8
    live = live_factory(workers=1)
    mail = Queue(live, form, "attempt", "run_at")
    calls: list[str] = []
    is_over = asyncio.Event()

    @mail.subscribe()
    async def send(body: str) -> None:
        calls.append(body)
        if len(calls) > 12:
            await is_over.wait()
        if not is_over.is_set():
            raise ConnectionError

    def check_outage() -> None:
        [queue] = live.app.queues.list()
        assert (queue.failing, failing_gauge(live.app), kinds(live.app)["retrying"]) == (12, 12, True)
        assert "mail 12 0" in Visitor(live.app.dashboard(authorize=by_name)).text("/failures")

    mail.add(*map(str, range(20)), attempt=1, run_at=ago(seconds=5))
    async with live.worker():
        await wait_until_async(lambda: len(calls) == 13 and len(live.events_of("settled")) == 12)
        await wait_until_async(lambda: [each.running_rows for each in live.app.workers.list()] == [{"mail": 1}])
        await asyncio.to_thread(check_outage)
        is_over.set()
        await mail.until(lambda rows: not rows)
    assert failing_gauge(live.app) == 0


async def test_a_row_is_failing_while_it_runs_again(live: Live, form: str) -> None:
    # contract: O8
    mail = Queue(live, form, "attempt", "run_at")
    has_started = asyncio.Event()
    is_over = asyncio.Event()

    @mail.subscribe()
    async def send() -> None:
        has_started.set()
        await is_over.wait()

    mail.add("failed once", attempt=2, run_at=ago(seconds=5))
    async with live.worker():
        await wait_until_async(has_started.is_set)
        [queue] = await asyncio.to_thread(live.app.queues.list)
        is_over.set()
    assert queue.failing == 1


@pytest.mark.sql
@pytest.mark.parametrize(("running", "is_alive", "failing"), [(0, True, 8), (3, True, 5), (3, False, 8)])
def test_only_running_rows_are_taken_for_first_attempts(live: Live, running: int, is_alive: bool, failing: int) -> None:
    # contract: O8
    mail = Queue(live, "advisory", "attempt", "run_at")

    @mail.subscribe()
    def send() -> None: ...

    mail.add(*"abcdefgh", attempt=2, run_at=ago(seconds=5))
    live.store.run(write_alive, "host:1", "1", {"mail": 8}, hangs=not is_alive, running_rows={"mail": running})
    assert [queue.failing for queue in live.app.queues.list()] == [failing]


async def test_rows_without_an_attempt_column_report_their_first_failure_early(
    live_factory: Callable[..., Live], form: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O8, D6
    monkeypatch.setattr(row_reporter, "PAUSE_S", 0.02)
    monkeypatch.setattr(row_reporter.RowReporter, "first_pause_s", 0.02)
    rounds: list[None] = []

    async def work_rarely(self: HistoryWriter, work: Any = HistoryWriter.work) -> float:
        rounds.append(None)
        await work(self)
        return 3_600

    monkeypatch.setattr(HistoryWriter, "work", work_rarely)
    live = live_factory()
    mail = Queue(live, form)

    @mail.subscribe()
    async def send(body: str) -> None:
        raise ConnectionError

    async def is_reported() -> bool:
        return "failure_rate" in await asyncio.to_thread(kinds, live.app)

    mail.add("a")
    async with live.worker():
        await wait_until_async(is_reported)
        overview = await asyncio.to_thread(lambda: Visitor(live.app.dashboard(authorize=by_name)).text("/"))
        assert "recent attempts of mail failed" in overview
        assert "All is well" not in overview
        failures = len(live.events_of("settled"))
        await wait_until_async(lambda: len(live.events_of("settled")) > failures + 5)
        assert len(rounds) == 2  # later failures wait for the usual write


@pytest.mark.parametrize(
    ("earlier", "latest", "expected"),
    [
        (Counters(succeeded=5_000), Counters(failed=40), {"failure_rate": True}),
        (Counters(), Counters(failed=3, succeeded=2), {"failure_rate": False}),
        (Counters(failed=3), Counters(), {"failure_rate": False}),
        (Counters(), Counters(failed=2, succeeded=2), {}),
        (Counters(succeeded=5_000, failed=40), Counters(succeeded=1), {}),
    ],
)
def test_a_job_whose_attempts_mostly_fail_is_reported_without_a_failing_job(
    app_factory: Callable[..., App], earlier: Counters, latest: Counters, expected: dict[str, bool]
) -> None:  # contract: O8
    app = app_factory(JobGroup())
    db = app.databases["default"]
    db.run(write_alive, "host:1", "1", {"default": 4})
    db.run(add_counters, {("default", "charge"): earlier}, timedelta(minutes=10))
    db.run(add_counters, {("default", "charge"): latest})
    assert kinds(app) == expected


@pytest.mark.databases("sqlite", reason="D1: only the pages differ")
def test_the_pages_call_jobs_that_are_due_again_failing(app_factory: Callable[..., App], table: JobTable) -> None:
    # contract: O8, D1
    table.add(12, attempt=1, run_at=ago(seconds=5), **TIMEOUT)
    ada = Visitor(app_factory().dashboard(authorize=by_name))
    assert "Failing 12 12 of them due or running" in ada.text("/")
    for path in ("/", "/queues"):
        assert 'data-name="failing"><a href="/jobs?failing=yes&amp;queue=default">12</a>' in ada.get(path).text
    assert "Failing 12 jobs" in ada.text("/failures")
    assert "retrying" not in ada.text("/failures").lower()

    empty_tab = "/jobs?state=retrying&queue=default"
    assert "No job is retrying" not in ada.text("/jobs?state=retrying")
    [link] = re.findall(r'href="([^"]*)">Show all failing jobs', ada.get(empty_tab).text)
    assert "queue=default" in link
    assert ada.text(html.unescape(link)).count("Timeout") == 12


@pytest.mark.databases("sqlite", reason="D2: only the pages differ")
def test_a_small_group_behind_many_failures_is_not_called_too_large(
    app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: D2
    for error_class, count in (("shop.Old", 2), ("shop.Refused", 600), ("shop.Timeout", 600)):
        table.dead(count, error_class=error_class, error_summary="no luck")
    page = Visitor(app_factory().dashboard(authorize=by_name)).text("/failures")
    assert "Old Not compared, so their errors may differ. Newest: no luck" in page
