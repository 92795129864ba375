"""A worker doesn't poll for work that it expects, and that delays no other job.

The poll interval is a minute, so a job that depends on a regular poll never starts in time.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from math import inf
from typing import Any

import pytest

from rowlock import App, Context
from rowlock.worker.claim.fetcher import Fetcher
from rowlock.worker.process.serve import workers
from support.databases import Database
from support.live import Live
from support.waiting import Signals, wait_until_async

POLICY: dict[str, Any] = {"max_attempts": 2, "timeout": 60}
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
Make = Callable[[], "Program"]


class Program(Live):
    """An application whose jobs run until the test releases them."""

    def __init__(self, app_factory: Callable[..., App], database: Database) -> None:
        super().__init__(app_factory, database, poll_ms=60_000)
        self.signals = Signals()
        self.app.limit("api", rate=1, every="1s")

        async def hold(name: str) -> None:
            self.signals[f"{name} started"].set()
            await self.signals[f"{name} released"].wait_async()

        self.plain = self.jobs.job(name="plain", **POLICY)(hold)
        self.locked = self.jobs.job(name="locked", lock="door", **POLICY)(hold)
        self.rated = self.jobs.job(name="rated", limit="api", **POLICY)(hold)

    async def started(self, name: str) -> None:
        await self.signals[f"{name} started"].wait_async()

    @property
    def fetcher(self) -> Fetcher:
        return workers(self.app)[0].database_workers[0].fetchers[0]

    async def until_idle(self) -> None:
        fetcher = self.fetcher
        await wait_until_async(lambda: fetcher.pacer.pause and fetcher.pacer.pause.interval_s > 0.02)

    def release(self, *names: str) -> None:
        for name in names:
            self.signals[f"{name} released"].set()


@pytest.fixture
def make(app_factory: Callable[..., App], database: Database) -> Make:
    return lambda: Program(app_factory, database)


@pytest.mark.sql
async def test_a_rate_limit_lets_the_next_job_start_while_the_last_one_runs(make: Make) -> None:  # contract: K4
    program = make()
    program.rated.enqueue_many(["a", "b", "c"])
    async with program.worker():
        await program.started("c")
        program.release("a", "b", "c")


@pytest.mark.sql
@pytest.mark.parametrize("kind", ["delayed", "rated"])
async def test_a_line_behind_a_lock_does_not_delay_a_job_that_waits_for_a_time(make: Make, kind: str) -> None:
    # contract: K4
    program = make()
    program.locked.enqueue_many(["first", "second", "third"])
    if kind == "delayed":
        program.plain.using(delay="1s").enqueue("timed")
    else:
        program.rated.enqueue_many(["early", "timed"])
    async with program.worker():
        await program.started("first")
        program.release("first")
        await program.started("second")
        await program.started("timed")
        program.release("second", "third", "early", "timed")


@pytest.mark.sql
async def test_a_claim_that_only_parks_jobs_does_not_hide_a_delayed_job(make: Make) -> None:  # contract: K4
    web, program = make(), make()
    web.store.notify = False
    program.locked.enqueue("first")
    async with program.worker():
        await program.started("first")
        await program.until_idle()
        web.locked.enqueue("second")
        web.plain.using(delay="1s").enqueue("timed")
        program.fetcher._interval._worked_at = -inf  # no quick polls are left
        program.fetcher.wake()
        await program.started("timed")
        program.release("first", "second", "timed")


@pytest.mark.sql
async def test_a_delayed_job_does_not_hide_the_next_one(make: Make) -> None:  # contract: K4
    program = make()
    for number in (1, 2, 3):
        program.plain.using(delay=0.5 * number).enqueue(f"job {number}")
    async with program.worker():
        await program.started("job 3")
        program.release("job 1", "job 2", "job 3")


@pytest.mark.sql
@pytest.mark.parametrize("lock", [None, "door"])
async def test_short_sleeps_and_retries_do_not_wait_for_a_poll(make: Make, lock: str | None) -> None:  # contract: K4
    program = make()
    failures = [ValueError("once")]

    @program.jobs.job(name="sleeps", lock=lock, **POLICY)
    async def sleeps(ctx: Context) -> None:
        for number in range(3):
            await ctx.asleep(f"sleep {number}", 0.2)
        if failures:
            await program.until_idle()
            raise failures.pop()

    async with program.worker():
        await program.until_idle()  # a job that the worker finds at its start is followed by quick polls
        assert (await program.ended(sleeps.enqueue())).state == "succeeded"


@pytest.mark.sql
@pytest.mark.parametrize("kind", ["delayed", "locked"])
async def test_without_notifications_quick_polls_follow_expected_work(make: Make, kind: str) -> None:
    # contract: K4
    web, program = make(), make()
    web.store.notify = program.store.notify = False
    silent = web.plain.using(delay="1d").enqueue("silent")
    if kind == "delayed":
        web.plain.using(delay="500ms").enqueue("expected")
    else:
        web.locked.enqueue_many(["expected", "successor"])
    async with program.worker():
        await program.started("expected")
        await program.until_idle()
        web.change(silent, run_at=LONG_AGO)
        await program.started("silent")
        program.release("expected", "successor", "silent")
