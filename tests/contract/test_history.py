"""The attempt history of each job and queue, and its charts (D6)."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from rowlock import App, JobGroup
from rowlock.store.history import Counters, add, history, totals
from support.databases import Database
from support.jobtable import JobTable
from support.live import Live
from support.queue_tables import Queue
from support.visitor import Visitor, by_name
from support.waiting import wait_until


def test_counters_add_up_by_quarter_queue_and_job(migrated_database: Database) -> None:  # contract: D6
    with JobTable(migrated_database) as table:
        for minutes in (1, 13, 1, 30):
            table.db.run(add, {("q", "a"): Counters(5, 1), ("r", "ü:%"): Counters(1)})
            table.clock.move(minutes=minutes)
        table.db.run(add, {("r", "a"): Counters(7)})

        def succeeded(**names: str) -> list[int]:
            return [each.succeeded for each in table.db.run(history, 4, **names).values()]

        assert (succeeded(), succeeded(job="a"), succeeded(queue="r")) == ([18, 6, 0, 7], [15, 5, 0, 7], [3, 1, 0, 7])
        assert table.db.run(totals, 3) == [
            ("q", "a", Counters(5, 1)),
            ("r", "a", Counters(7)),
            ("r", "ü:%", Counters(1)),
        ]


@pytest.mark.rest
def test_concurrent_workers_lose_no_counts(table: JobTable) -> None:  # contract: D6
    def write(n: int) -> None:
        table.db.run(add, {("q", f"job{job}"): Counters(1) for job in range(120)[:: 1 if n % 2 else -1]})

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write, range(12)))
    assert [each.succeeded for each in table.db.run(totals, 4)] == [12] * 120


@pytest.mark.rest
def test_charts_show_weighted_means(app_factory: Callable[..., App], table: JobTable) -> None:  # contract: D6
    ada = Visitor(app_factory().dashboard(authorize=by_name))
    table.db.run(add, {("q", "a"): Counters(2, 1, 3, 3_000_000, 3, 30_000), ("r", "b"): Counters(9)})
    table.db.run(add, {("q", "a"): Counters(1, 0, 1, 9_000_000, 1, 50_000)}, table.now() - timedelta(days=2))
    assert "Succeeded 11" in ada.text("/charts")
    assert "a q 2 1 1 s 10 ms" in ada.text("/charts?job=a")
    week = ada.text("/charts?queue=q&period=7d")
    assert "Succeeded 3 attempts Failed 1 25.0 % of all attempts Run time 3 s on average Waiting time 20 ms" in week
    assert "Run time peak 2 h: 9 s on average" in week
    assert "no attempts in the last 24 hours" in ada.text("/charts?job=c")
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
    [(queue, job, counters)] = table.db.run(totals, 4)
    assert (queue, job, counters.succeeded, counters.failed, counters.runs) == ("math", "divide", 2, 1, 3)
    assert counters.run_us > 0
    assert counters.waiting_time.total_seconds() == pytest.approx(3600, abs=120)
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
    [found] = live.store.run(totals, 4)
    assert (found.succeeded, found.failed, found.counters.runs) == (2, 1, 3)
