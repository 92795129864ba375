"""`status` raises no alarm about workers that have only just taken over (O8)."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

from rowlock import App, JobGroup
from rowlock.store import schema
from rowlock.store.workers import write_alive
from support.databases import Database
from support.jobtable import JobTable
from support.live import Live
from support.queue_tables import Queue


@pytest.mark.parametrize(
    ("category", "is_backing_off", "needs_attention"),
    [(None, False, False), ("failed", False, True), (None, True, True)],
)
def test_jobs_that_run_again_after_a_crash_need_nobody(
    app_factory: Callable[..., App],
    database: Database,
    category: str | None,
    is_backing_off: bool,
    needs_attention: bool,
) -> None:  # contract: O8
    app = app_factory(JobGroup())
    with JobTable(database, real_time=True) as table:
        table.db.run(write_alive, "w1", "1", {"default": 12})
        if is_backing_off:
            table.add(12, attempt=1, run_at=datetime.now(UTC) + timedelta(hours=1))
        else:
            for id, *_ in table.running(12, lease=timedelta(hours=1), claimed_by="w1", timeout_ms=3_600_000):
                table.change(id, attempt=2, error_category=category)
    [problem] = app.status().problems
    assert (problem.kind, problem.count, problem.needs_attention) == ("retrying", 12, needs_attention)
    assert ("run-now" in problem.advice, "Fix the cause" in problem.advice) == (is_backing_off, needs_attention)


@pytest.mark.parametrize(("minutes", "reported"), [(0, None), (5, "5 min"), (60, "15 min")])
async def test_rows_without_run_at_look_stuck_only_for_as_long_as_a_worker_has_served_them(
    live_factory: Callable[..., Live], minutes: int, reported: str | None
) -> None:  # contract: O8
    live = live_factory()
    mail = Queue(live, "lease")

    @mail.subscribe()
    async def send(body: str) -> None: ...

    mail.add("a")
    for name, queue, age in (("w1", "mail", minutes), ("w2", "other", 120)):
        live.store.run(write_alive, name, "1", {queue: 1})
        started_at = datetime.now(UTC) - timedelta(minutes=age, seconds=1)
        backdate = schema.worker.update().where(schema.worker.c.name == name).values(started_at=started_at)
        live.store.run(lambda conn, _db, backdate=backdate: conn.execute(backdate).rowcount)
    summaries = [each.summary for each in live.app.status().problems]
    assert summaries == (
        [f"Queue 'mail' has reported no attempts for {reported}, although 1 row is due"] if reported else []
    )
