"""`rowlock run --burst`, and `--concurrency` beside the settings (K1, M1)."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock.store import schema
from support.story import Table
from support.waiting import wait_until

one_database = pytest.mark.databases("sqlite", reason="K1: the database has no part in it")

JOBS = """
@jobs.job(name="work", max_attempts=1, timeout=30)
def work(ctx: Context, more: int = 0) -> None:
    note("work", ctx)
    if more:
        work.enqueue(more - 1)

@jobs.job(name="parent", max_attempts=1, timeout=30)
def parent(ctx: Context) -> None:
    ctx.children("all", [work.prepare(), work.prepare()])
    note("parent", ctx)

@jobs.job(name="paced", max_attempts=1, timeout=30, limit="partner")
def paced(ctx: Context) -> None:
    note("paced", ctx)
"""
LIMIT = 'app.limit("partner", rate=1, every="1s")'


def burst(kit: Any, *flags: str) -> str:
    worker = kit.start("--burst", *flags)
    assert worker.wait(90) == 0, kit.story()
    return worker.stderr


# contract: K1
def test_a_burst_runs_all_that_becomes_due_and_leaves_later_jobs(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(JOBS, after=LIMIT)
    kit.module.work.enqueue(2)
    kit.module.parent.enqueue()
    for _ in range(3):
        kit.module.paced.enqueue()
    kit.module.work.using(delay="1h").enqueue()
    burst(kit)
    assert [len(kit.effects(what)) for what in ("work", "parent", "paced")] == [5, 1, 3]
    assert Table(engine).states() == {"succeeded": 9, "pending": 1}


# contract: K1
@one_database
def test_a_burst_does_the_upkeep_and_doesnt_wait_for_a_limit_of_zero(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(JOBS, after=LIMIT)
    kit.module.work.enqueue()
    burst(kit)
    long_ago = datetime.now(UTC) - timedelta(days=30)
    with engine.begin() as conn:
        conn.execute(schema.job.update().values(created_at=long_ago, claimed_at=long_ago, finished_at=long_ago))
        conn.execute(schema.sweep.delete())
    kit.module.app.limits.set("partner", rate=0)
    waiting = kit.module.paced.enqueue()
    burst(kit)
    assert [(row.id, row.state) for row in Table(engine).rows()] == [(waiting.id, "pending")]


# contract: K1
@one_database
def test_a_burst_ends_all_processes(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(JOBS, after=LIMIT)
    kit.module.work.enqueue(5)
    assert "Starting another one" not in burst(kit, "--processes=2", "--max-jobs=4")
    assert Table(engine).states() == {"succeeded": 6}


# contract: K1
@one_database
def test_a_burst_makes_up_the_runs_of_a_schedule(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit('@jobs.job(name="tick", max_attempts=1, timeout=30, schedule="0 * * * *")\ndef tick() -> None: ...')
    burst(kit)
    hour = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=2)
    with engine.begin() as conn:
        conn.execute(schema.schedule.update().values(next_at=hour, cursor_at=hour - timedelta(minutes=1)))
    burst(kit)
    assert Table(engine).states() in ({"succeeded": 3}, {"succeeded": 4})  # an hour may begin meanwhile


# contract: M1
@pytest.mark.foundation("--concurrency overrides the settings file")
@one_database
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize(("strict", "slots"), [(False, 7), (True, 2)])
def test_concurrency_overrides_the_settings_unless_they_are_strict(kill_kit: Any, strict: bool, slots: int) -> None:
    source = '@jobs.job(name="work", max_attempts=1, timeout=30)\ndef work() -> None: ...'
    kit = kill_kit(source, job={"workers": 3, "queues": {"default": 2}, "strict": strict})
    app = kit.module.app
    worker = kit.start("--concurrency=7")
    assert wait_until(app.workers.list)[0].queues == {"default": slots}
    assert ("--concurrency 7 is ignored" in worker.stderr) == strict
