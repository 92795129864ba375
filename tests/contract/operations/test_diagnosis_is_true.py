"""What `explain` and `status` say about a job is what a real worker then does with it (H4)."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from rowlock import App, Context
from rowlock.store import schema
from rowlock.store.failed_attempts import MAX_FREE_REQUEUES
from rowlock.store.jobs.claim import claim
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.jobs.rescue import rescue
from rowlock.store.types.versions import JobVersion
from rowlock.store.workers import write_alive, write_end
from rowlock.types import Explanation, Reason
from rowlock.worker.registry import JobRegistry
from support.databases import Database
from support.live import Live
from support.waiting import Signals, wait_until, wait_until_async

PAST = datetime(2020, 1, 1, tzinfo=UTC)
RUNNING = {"state": "running", "attempt": 1, "token": "t", "claimed_at": PAST, "lease_expires_at": PAST}
IN_SHUTDOWN = RUNNING | {"in_shutdown": 1, "max_attempts": 1, "queue": "unserved"}
"""A job whose worker was killed during its shutdown, in the job's only attempt."""


class Shop(Live):
    """Jobs that note their starts. One whose name begins with "slow" runs until it is released."""

    def __init__(self, app_factory: Callable[..., App], database: Database, **settings: Any) -> None:
        super().__init__(app_factory, database, **settings)
        self.started: list[str] = []
        self.released = Signals()

        async def work(ctx: Context, name: str) -> None:
            if name == "sleeps":
                await ctx.asleep("nap", "1h")
            self.started.append(name)
            if name.startswith("slow"):
                await self.released[name].wait_async(55)  # for most of the job's timeout

        def declare(name: str, **options: Any) -> Any:
            return self.jobs.job(name=name, max_attempts=9, timeout=60, **options)(work)

        self.app.limit("partner", concurrency=1)
        self.work, self.locked = declare("work"), declare("locked", lock="door")
        self.limited, self.alone = declare("limited", limit="partner"), declare("alone", transactional=True)

    def why(self, job: Any) -> Explanation:
        return self.app.jobs.explain(job.id)

    def problems(self) -> set[str]:
        return {each.kind for each in self.app.status(max_wait=0.001).problems}

    def announce(self, *jobs: Any) -> None:
        """Announce these jobs in advance. A worker does that, too, but it can start its first job before."""
        self.store.run(announce, {JobVersion(row.job, row.fingerprint) for row in map(self.row, jobs)})

    def pretend_a_busy_worker(self, *jobs: Any) -> None:
        self.announce(*jobs)
        self.store.run(write_alive, "other:1", "0.1.0", {"default": 0})

    async def passes_over(self, job: Any) -> None:
        """Check that the worker starts a job that is behind this one, and leaves this one pending."""
        await self.ended(self.work.using(priority=200).enqueue("later"))
        assert self.row(job).state == "pending"


@pytest.fixture
def shop(app_factory: Callable[..., App], database: Database) -> Shop:
    return Shop(app_factory, database, workers=4)


@pytest.mark.sql
async def test_a_job_gets_the_state_that_is_foretold(app_factory: Callable[..., App], database: Database) -> None:
    # contract: H4
    shop = Shop(app_factory, database, unknown_ms=0)
    cases: list[tuple[dict[str, Any], Reason, str]] = [
        ({"attempt": 9}, Reason.EXHAUSTED, "mark it as dead"),
        ({"max_attempts": 0}, Reason.EXHAUSTED, "mark it as blocked"),
        ({"expires_at": PAST}, Reason.EXPIRED, "cancels it"),
        ({"expires_at": PAST, "checkpoint_at": PAST}, Reason.MISSED_DEADLINE, "cancels it"),
        ({"key": "cancel 1"}, Reason.CANCEL_ASKED, "cancels it"),
        ({"job": "gone"}, Reason.NO_PROGRAM, "will be blocked"),
        (RUNNING | {"queue": "unserved"}, Reason.LEASE_EXPIRED, "becomes pending"),
        (RUNNING | {"max_attempts": 1}, Reason.LEASE_EXPIRED, "becomes dead"),
        (IN_SHUTDOWN | {"handed_back": MAX_FREE_REQUEUES - 1}, Reason.LEASE_EXPIRED, "becomes pending"),
        (IN_SHUTDOWN | {"handed_back": MAX_FREE_REQUEUES}, Reason.LEASE_EXPIRED, "becomes dead"),
        (RUNNING | {"key": "cancel 2"}, Reason.LEASE_EXPIRED, "becomes cancelled"),
    ]
    foretold: dict[int, str] = {}
    for columns, reason, words in cases:
        job = shop.work.enqueue("never")
        shop.change(job, **columns)
        if "key" in columns:
            request = schema.cancel.insert().values(job_id=job.id, asked_at=PAST)
            shop.store.run(lambda conn, _, request=request: conn.execute(request))
        assert (shop.why(job).reason, words in shop.why(job).sentence) == (reason, True), shop.why(job)
        foretold[job.id] = {"will be blocked": "blocked", "cancels it": "cancelled"}.get(words, words.split()[-1])
    async with shop.worker():
        await wait_until_async(lambda: {row.id: row.state for row in shop.rows()} == foretold)
    assert shop.started == []


async def test_a_job_waits_for_what_is_named_and_for_nothing_else(shop: Shop) -> None:
    # contract: H4
    later, sleeps = shop.work.using(delay="1h").enqueue("delayed"), shop.work.enqueue("sleeps")
    first = shop.locked.enqueue("slow lock")
    shop.limited.enqueue("slow limit")
    assert (shop.why(first).reason, shop.problems()) == (Reason.NO_WORKER, {"no_workers"})
    async with shop.worker():
        await wait_until_async(lambda: len(shop.started) == 2 and shop.why(sleeps).reason is Reason.IN_STEP)
        assert shop.why(first).reason is Reason.RUNNING
        locked, limited = shop.locked.enqueue("locked"), shop.limited.enqueue("limited")
        # On the loop, a diagnosis would freeze a claim that has the limit lock, and then wait for it.
        await asyncio.to_thread(wait_until, lambda: {"held_lock", "full_limit"} <= shop.problems())
        for job, reason, remedy in (
            (later, Reason.NOT_DUE, lambda: shop.app.jobs.run_now(later.id)),
            (sleeps, Reason.IN_STEP, lambda: shop.app.jobs.run_now(sleeps.id)),
            (locked, Reason.LOCKED, shop.released["slow lock"].set),
            (limited, Reason.LIMITED, shop.released["slow limit"].set),
        ):
            await shop.passes_over(job)
            assert (await asyncio.to_thread(shop.why, job)).reason is reason
            remedy()
            assert (await shop.ended(job)).state == "succeeded"
        assert await asyncio.to_thread(shop.problems) == set()


async def test_an_ordered_job_waits_for_the_job_that_is_named(shop: Shop) -> None:
    # contract: H4, F7
    ordered = shop.jobs.job(name="ordered", max_attempts=9, timeout=60, lock="line", ordered=True)(shop.work.handler)
    first, second = ordered.using(delay="1h").enqueue("first"), ordered.enqueue("second")
    shop.announce(second)
    async with shop.worker():
        await shop.passes_over(second)
        why = await asyncio.to_thread(shop.why, second)
        assert (why.reason, why.facts["first"]) == (Reason.OUT_OF_TURN, first.id)
        await asyncio.to_thread(wait_until, lambda: shop.problems() == {"out_of_turn"})
        shop.app.jobs.cancel(first.id)
        assert (await shop.ended(second)).state == "succeeded"


async def test_a_paused_or_unserved_queue_starts_nothing(shop: Shop) -> None:
    # contract: H4
    shop.app.queue("paused")
    shop.app.queue("unserved")
    shop.app.queues.pause("paused")
    paused, unserved = (shop.work.using(queue=name).enqueue(name) for name in ("paused", "unserved"))
    async with shop.worker(queues=["default", "paused"]):
        await wait_until_async(lambda: shop.problems() == {"paused_queue", "unserved_queue"})
        for job, reason in ((paused, Reason.PAUSED), (unserved, Reason.NO_WORKER)):
            await shop.passes_over(job)
            assert shop.why(job).reason is reason
        shop.app.queues.resume("paused")
        await shop.ended(paused)
    async with shop.worker():
        await shop.ended(unserved)


@pytest.mark.sql
async def test_as_many_jobs_start_first_as_are_said_to_be_ahead(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: H4
    shop = Shop(app_factory, database, workers=1)
    holder, parked = shop.locked.enqueue_many(["holder", "parked"])
    shop.change(holder, **RUNNING | {"lease_expires_at": datetime.now(UTC) + timedelta(hours=1)})
    shop.change(parked, wait_key="of its lock")
    for skipped in (
        {"job": "gone"},
        {"attempt": 9},
        {"expires_at": PAST},
        {"wait_key": "held", "hold": "debounce"},
        {"priority": 101},
    ):
        shop.change(shop.work.enqueue("skipped"), **skipped)
    job = shop.work.enqueue_many(["ahead", "this", "behind"])[1]
    shop.work.using(priority=1).enqueue("ahead")
    shop.pretend_a_busy_worker(job, parked)
    found = shop.why(job)
    async with shop.worker():
        await shop.ended(job)
    assert (found.reason, found.facts["before"]) == (Reason.DUE, shop.started.index("this"))


@pytest.mark.parametrize("crashes", [1, 2])
async def test_jobs_restart_after_a_crash_as_is_said(shop: Shop, crashes: int) -> None:
    # contract: H4, C5
    jobs = shop.work.enqueue_many(["slow 1", "slow 2", "slow 3"])
    for _ in range(crashes):
        for record in shop.store.run(claim, JobRegistry(shop.app, shop.store).scope("default"), 3):
            shop.change(record.id, lease_expires_at=PAST)
        shop.store.run(rescue)
    shop.pretend_a_busy_worker(*jobs)
    sentence = shop.why(jobs[0]).sentence
    [said] = [count for words, count in (("one at a time", 1), ("in a group", 3)) if words in sentence]
    async with shop.worker():
        await wait_until_async(lambda: len(shop.started) >= said)
        await shop.ended(shop.work.using(priority=200).enqueue("later"))
        running = len(shop.started) - 1
        for number in "123":
            shop.released[f"slow {number}"].set()
    assert running == said


@pytest.mark.databases("sqlite", reason="L8: elsewhere, transactional jobs run side by side")
async def test_a_job_that_waits_for_sqlites_writer_is_not_called_unknown(shop: Shop) -> None:
    # contract: H4
    first, job = shop.alone.enqueue_many(["slow", "next"])
    shop.change(first, priority=1)
    shop.change(job, run_at=PAST)
    shop.announce(job)
    async with shop.worker():
        await wait_until_async(lambda: shop.started)
        found = await asyncio.to_thread(shop.why, job)
        shop.released["slow"].set()
        await shop.ended(job)
    assert found.reason is Reason.DUE


@pytest.mark.parametrize(("max_attempts", "state"), [(1, "dead"), (2, "pending")])
async def test_a_gone_workers_job_waits_for_its_lease(shop: Shop, max_attempts: int, state: str) -> None:
    # contract: H4
    job = shop.work.enqueue("never")
    lease = {"claimed_by": "other:1", "lease_expires_at": datetime.now(UTC) + timedelta(hours=1)}
    shop.change(job, **RUNNING | lease, queue="unserved", max_attempts=max_attempts)
    shop.pretend_a_busy_worker(job)
    shop.store.run(write_end, ["other:1"], leaves_jobs=True)
    found = shop.why(job)
    assert (found.reason, f"it becomes {state}" in found.sentence) == (Reason.WORKER_GONE, True), found
    async with shop.worker():
        await shop.ended(shop.work.enqueue("later"))
        assert shop.row(job).state == "running"
    shop.change(job, lease_expires_at=PAST)
    async with shop.worker():
        await wait_until_async(lambda: shop.row(job).state == state)


def test_each_reason_for_a_wait_is_compared_with_a_worker() -> None:
    files = (Path(__file__), *map(Path(__file__).with_name, ("test_held_by_session.py", "test_unknown_holds.py")))
    source = "".join(each.read_text(encoding="utf-8") for each in files)
    untested = {reason for reason in Reason if f"Reason.{reason.name}" not in source}
    assert untested == {"succeeded", "dead", "blocked", "cancelled"}  # these have ended


async def test_a_saved_step_restarts_the_timeout_and_keeps_the_time_of_the_claim(shop: Shop) -> None:
    # contract: H4, S2
    @shop.jobs.job(name="steps", max_attempts=1, timeout=60)
    async def steps(ctx: Context) -> None:
        shop.started.append("steps")
        await shop.released["step"].wait_async()
        await ctx.astep("save", asyncio.sleep, 0)
        await shop.released["end"].wait_async()

    job, claimed_at = steps.enqueue(), datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)
    async with shop.worker():
        await wait_until_async(lambda: shop.started)
        shop.change(job, claimed_at=claimed_at)
        await wait_until_async(lambda: shop.problems() == {"overrun"})
        shop.released["step"].set()
        await wait_until_async(lambda: not shop.problems())
        assert shop.why(job).facts["since"] == claimed_at
        shop.released["end"].set()
