"""The attempt history of each job and queue, and its charts (D6)."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup
from rowlock.store import schema
from rowlock.store.history import MINUTE, QUARTER, Counters, Period, add_counters, read_history, read_totals
from rowlock.testing import TestApp
from rowlock.worker.maintenance import history_writer
from rowlock.worker.monitoring.metrics import Series
from support.counters import timed
from support.databases import Database
from support.jobtable import JobTable
from support.live import Live
from support.queue_tables import Queue
from support.visitor import Visitor, by_name
from support.waiting import wait_until

HOUR = Period(4, QUARTER)


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    return app_factory()


@pytest.mark.sql
def test_counters_add_up_by_quarter_queue_and_job(migrated_database: Database) -> None:  # contract: D6
    with JobTable(migrated_database) as table:
        for minutes in (1, 13, 1, 30):
            table.db.run(add_counters, {("q", "a"): Counters(5, 1), ("r", "ü:%"): Counters(1)})
            table.clock.move(minutes=minutes)
        table.db.run(add_counters, {("r", "a"): Counters(7)})

        def succeeded(**names: str) -> list[int]:
            return [each.succeeded for each in table.db.run(read_history, HOUR, **names).values()]

        assert (succeeded(), succeeded(job="a"), succeeded(queue="r")) == ([18, 6, 0, 7], [15, 5, 0, 7], [3, 1, 0, 7])
        assert table.db.run(read_totals, Period(3, QUARTER)) == [
            ("q", "a", Counters(5, 1)),
            ("r", "a", Counters(7)),
            ("r", "ü:%", Counters(1)),
        ]


@pytest.mark.rest
def test_concurrent_workers_lose_no_counts(table: JobTable) -> None:  # contract: D6
    def write(n: int) -> None:
        table.db.run(add_counters, {("q", f"job{job}"): Counters(1) for job in range(120)[:: 1 if n % 2 else -1]})

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write, range(12)))
    assert [each.succeeded for each in table.db.run(read_totals, HOUR)] == [12] * 120


def test_the_last_hour_has_a_bucket_for_each_minute(migrated_database: Database) -> None:  # contract: D6
    fast, slow = timed([0.1] * 9, [0.0] * 9, succeeded=9), timed([30], [4], failed=1)
    with JobTable(migrated_database) as table:
        for age, counters in ((60, fast), (59, slow), (2, fast), (2, slow), (0, fast)):
            table.db.run(add_counters, {("q", "a"): counters}, age * MINUTE)
        minutes = list(table.db.run(read_history, Period(60, MINUTE), bins=True).values())
    both = timed([0.1] * 9 + [30], [0.0] * 9 + [4], succeeded=9, failed=1)
    assert minutes == [slow, *[Counters()] * 56, both, Counters(), fast]


@pytest.mark.sql
def test_each_width_is_kept_as_long_as_a_chart_shows_it(app: App, engine: sa.Engine) -> None:  # contract: D6
    with TestApp(app, engine=engine) as t:
        for job, hours in (("now", 0), ("hours", 3), ("days", 48), ("weeks", 200)):
            t._test_databases["default"].run(add_counters, {("q", job): Counters(1)}, timedelta(hours=hours))
        t.sweep()
        with engine.connect() as conn:
            kept = conn.execute(sa.select(schema.history.c.job, schema.history.c.minutes)).all()
    assert sorted(kept) == [
        ("days", 120),
        *(("hours", minutes) for minutes in (15, 120)),
        *(("now", minutes) for minutes in (1, 15, 120)),
    ]


def test_the_waits_of_a_large_backlog_dont_overflow(app: App, table: JobTable) -> None:  # contract: D6
    jobs, series = 1_000_000, Series("q", "a")
    series.count_claimed(86_400)
    one = history_writer._counters(series)
    for _ in range(2):
        table.db.run(add_counters, {("q", "a"): Counters.of(number * jobs for number in one.numbers)})
    [(_, _, counters)] = table.db.run(read_totals, HOUR, bins=True)
    assert (counters.claims, counters.waiting_time(50), app.status().problems) == (2 * jobs, timedelta(days=1), ())


@pytest.mark.parametrize("value", [-1, 2**63 - 1])
def test_a_row_with_a_bad_bin_is_skipped_and_named(app: App, table: JobTable, value: int) -> None:  # contract: W7
    table.db.run(add_counters, {("q", job): timed([1], [1], succeeded=1) for job in "ab"})
    damage = schema.history.update().where(schema.history.c.job == "b").values(wait_27=value)
    table.db.run(lambda conn, _db: conn.execute(damage).rowcount)
    assert [each.job for each in table.db.run(read_totals, HOUR, bins=True)] == ["a"]
    [problem] = app.status().problems
    assert problem.summary.startswith("3 rows of rowlock_history can't be read")


@pytest.mark.rest
def test_charts_show_the_median_and_the_95th_percentile(
    app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: D6
    ada = Visitor(app_factory().dashboard(authorize=by_name))
    table.db.run(
        add_counters, {("q", "a"): timed([0.4] * 9 + [12], [0.01] * 10, succeeded=9, failed=1), ("r", "b"): Counters(9)}
    )
    table.db.run(add_counters, {("q", "a"): timed([90], [0.012], succeeded=1)}, timedelta(days=2))
    table.db.run(add_counters, {("r", "nightly"): timed([61], [0], succeeded=1)}, timedelta(hours=5))
    hour = ada.text("/charts")
    assert "Succeeded 18" in hour
    assert "Failures peak minute: 1 failed" in hour
    assert "Run time peak minute: median 362 ms, p95 8.2 s" in hour
    assert "a q 9 1 362 ms 8.2 s 10 ms 10 ms" in ada.text("/charts?job=a")
    assert "Run time 61 s median; p95 61 s" in ada.text("/charts?job=nightly")  # the last 24 hours
    week = ada.text("/charts?queue=q&period=7d")
    assert "Succeeded 10 attempts Failed 1 9.1 % of all attempts" in week
    assert "Run time peak 2 h: median 90 s, p95 90 s" in week
    assert "no attempts of job c in the last 24 hours" in ada.text("/charts?job=c")
    assert "no attempts of job nightly in the last hour" in ada.text("/charts?job=nightly&period=1h")
    assert ada.get("/charts?period=1y").status_code == 400


@pytest.mark.rest
def test_a_worker_records_run_and_waiting_times(
    jobs: JobGroup, app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: D6, S8
    @jobs.job(max_attempts=1, timeout=30, name="divide", queue="math")
    def divide(by: int) -> None:
        _ = 1 / by

    app = app_factory(jobs, errors="full")
    ids = [each.id for each in divide.enqueue_many([0, 1, 2])]
    for id in ids:
        table.change(id, run_at=datetime.now(UTC) - timedelta(hours=1))
    with app.worker_thread():
        wait_until(lambda: all(app.jobs.get(id).finished_at for id in ids))
    [(queue, job, counters)] = table.db.run(read_totals, HOUR, bins=True)
    assert (queue, job, counters.succeeded, counters.failed, counters.runs) == ("math", "divide", 2, 1, 3)
    assert counters.run_us > 0
    assert (sum(counters.run_bins), sum(counters.wait_bins)) == (3, 3)
    assert counters.waiting_time(50).total_seconds() == pytest.approx(3600, abs=120)
    assert "in divide" in app.jobs.attempts(ids[0])[0].error_text.splitlines()[1]  # no frames of Rowlock before it


@pytest.mark.rest
async def test_queue_tables_have_a_history(app_factory: Callable[..., App], database: Database) -> None:  # contract: D6
    live = Live(app_factory, database)
    mail = Queue(live, "lease", "attempt", "run_at")
    mail.letters()

    @mail.subscribe(max_attempts=1, dead_letter="failed_mail")
    async def send(body: str) -> None:
        assert body != "bad"

    mail.add("a", "b", "bad")
    async with live.worker():
        await mail.until_empty()
    [found] = live.store.run(read_totals, HOUR)
    assert (found.succeeded, found.failed, found.counters.runs) == (2, 1, 3)


@pytest.mark.parametrize("has_column", [True, False])
async def test_a_row_without_run_at_has_no_waiting_time(
    live_factory: Callable[..., Live], form: str, has_column: bool
) -> None:  # contract: D6, H2
    live = live_factory()
    mail = Queue(live, form, *(["run_at"] if has_column else []))

    @mail.subscribe()
    async def send(body: str) -> None: ...

    mail.add("a", "b", "c")
    if has_column:
        mail.add("late", run_at=datetime.now(UTC) - timedelta(hours=1))
    async with live.worker():
        await mail.until_empty()
    [(_, _, counters)] = live.store.run(read_totals, HOUR, bins=True)
    assert (counters.claims, sum(counters.wait_bins)) == (3 + has_column, has_column)
    assert [each.seconds for each in live.events_of("claimed")].count(None) == 3
    assert counters.waiting_time(50) > timedelta(minutes=59) if has_column else counters.waiting_time(50) is None
