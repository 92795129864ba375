"""An async job's `asyncio.to_thread` follows the rules of a sync job (R3)."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from rowlock import Ack, App, Context, Retry, Snooze, current_context
from rowlock.worker.attempts.default_executor import MAX_THREADS
from rowlock.worker.attempts.stray_tasks import current
from support.databases import Database
from support.live import Live, time_out
from support.queue_tables import Queue
from support.waiting import BOUND, wait_until, wait_until_async

pytestmark = pytest.mark.rest
only_logic = pytest.mark.databases("sqlite", reason="R3: a worker's threads don't depend on the database")


class Bank(Live):
    """A worker on a loop of its own, and a bank that answers no call until the test sets `answers`."""

    def __init__(self, app_factory: Callable[..., App], database: Database) -> None:
        super().__init__(app_factory, database, workers=4)
        self.answers = threading.Event()
        self.calls: list[int] = []

        @self.jobs.job(name="harmless", max_attempts=1, timeout=60, queue="other")
        async def harmless() -> None:
            await asyncio.to_thread(len, "")

        self.harmless = harmless

    def call(self, *, is_slow: bool = True) -> None:
        """Make a call that passes the job's timeout, unless it isn't slow."""
        self.calls.append(current_context().id)
        if is_slow and not self.answers.is_set():
            time_out()
        self.answers.wait(BOUND)

    def state(self, job: Any) -> tuple[str, int]:
        record = self.app.jobs.get(job.id)
        return record.state, record.attempt

    def let_others_run(self) -> None:
        """Run some jobs one after the other. A retry that is due would start meanwhile."""
        for _ in range(3):
            job = self.harmless.enqueue()
            wait_until(lambda job=job: self.state(job) == ("succeeded", 1))


@pytest.fixture
def bank(app_factory: Callable[..., App], database: Database) -> Iterator[Bank]:
    bank = Bank(app_factory, database)
    yield bank
    bank.answers.set()


@pytest.mark.parametrize("end", ["timeout", "swallowed", "wait_for", "retry", "transactional"])
def test_no_retry_and_no_job_with_its_lock_runs_beside_a_call(bank: Bank, dialect: str, end: str) -> None:
    # contract: R3
    transactional = end == "transactional" and dialect != "sqlite"  # there, its transaction would stop all other jobs

    @bank.jobs.job(name="charge", max_attempts=3, timeout=20, lock="account", transactional=transactional)
    async def charge() -> Any:
        if end in {"wait_for", "retry"} and not bank.answers.is_set():
            call = asyncio.ensure_future(asyncio.to_thread(bank.call, is_slow=False))
            await wait_until_async(lambda: bank.calls)  # a call that is cancelled before its start never runs
            if end == "wait_for":
                await asyncio.wait_for(call, 0)
            call.cancel()
            return Retry()
        with suppress(*[asyncio.CancelledError] * (end == "swallowed")):
            await asyncio.to_thread(bank.call)
        return None

    first, second = charge.enqueue_many([None, None])
    with bank.app.worker_thread():
        wait_until(lambda: bank.calls)
        bank.let_others_run()
        assert (bank.calls, bank.state(first), bank.state(second)) == ([first.id], ("running", 1), ("pending", 0))
        bank.answers.set()
        wait_until(lambda: (bank.state(first), bank.state(second)) == (("succeeded", 2), ("succeeded", 1)))


@only_logic
def test_a_cancelled_job_runs_until_its_call_has_ended(bank: Bank) -> None:  # contract: R3, O4
    was_cancelled = threading.Event()

    @bank.jobs.job(name="charge", max_attempts=3, timeout=60)
    async def charge() -> None:
        await asyncio.to_thread(len, "an earlier call")
        try:
            await asyncio.to_thread(bank.call, is_slow=False)
        finally:
            was_cancelled.set()

    job = charge.enqueue()
    with bank.app.worker_thread():
        wait_until(lambda: bank.calls)
        bank.app.jobs.cancel(job.id)
        wait_until(was_cancelled.is_set)
        bank.let_others_run()
        assert bank.state(job) == ("running", 1)
        bank.answers.set()
        wait_until(lambda: bank.state(job) == ("cancelled", 1))


@only_logic
def test_hung_calls_starve_no_other_job_and_the_queued_ones_never_start(bank: Bank) -> None:  # contract: R3
    was_cancelled = threading.Event()

    @bank.jobs.job(name="charge", max_attempts=1, timeout=60)
    async def charge() -> None:
        try:
            await asyncio.gather(*(asyncio.to_thread(bank.call, is_slow=False) for _ in range(MAX_THREADS + 3)))
        except asyncio.CancelledError:
            was_cancelled.set()
            raise

    jobs = charge.enqueue_many([None, None])
    with bank.app.worker_thread():
        wait_until(lambda: len(bank.calls) == 2 * MAX_THREADS)
        bank.app.jobs.cancel(jobs[0].id)
        wait_until(was_cancelled.is_set)  # the worker learns of the cancel only at its next poll
        bank.let_others_run()
        bank.answers.set()
        wait_until(lambda: [bank.state(job)[0] for job in jobs] == ["cancelled", "succeeded"])
    assert [bank.calls.count(job.id) for job in jobs] == [MAX_THREADS, MAX_THREADS + 3]


@only_logic
def test_a_hung_call_is_reported_with_its_place(bank: Bank, caplog: pytest.LogCaptureFixture) -> None:
    # contract: R3
    @bank.jobs.job(name="charge", max_attempts=1, timeout=60, overrun=0.05)
    async def charge() -> None:
        await asyncio.to_thread(bank.call)

    job = charge.enqueue()
    with bank.app.worker_thread():
        wait_until(lambda: bank.state(job) == ("dead", 1))
        wait_until(lambda: "hung_handler" in {each.kind for each in bank.app.status().problems})
        bank.answers.set()
    [attempt] = bank.app.jobs.attempts(job.id)
    assert attempt.outcome == "timed_out"
    assert attempt.error_location.splitlines()[0].endswith(" call")
    assert any("hangs in" in each and " call" in each for each in caplog.messages)


@only_logic
def test_a_job_that_succeeds_does_not_wait_for_a_call_that_it_has_left(bank: Bank) -> None:  # contract: R3
    @bank.jobs.job(name="notify", max_attempts=1, timeout=60)
    async def notify() -> None:
        asyncio.get_running_loop().run_in_executor(None, bank.answers.wait, BOUND)

    job = notify.enqueue()
    with bank.app.worker_thread():
        wait_until(lambda: bank.state(job) == ("succeeded", 1))
        bank.answers.set()


@only_logic
def test_a_timely_outcome_counts_although_a_call_outlasts_the_timeout(bank: Bank) -> None:  # contract: R3
    @bank.jobs.job(name="poll", max_attempts=1, timeout=60)
    async def poll() -> None:
        loop, attempt = asyncio.get_running_loop(), current.get()

        def pass_the_timeout() -> None:
            attempt.deadline.expire()
            attempt.on_deadline()
            bank.answers.set()

        loop.run_in_executor(None, bank.answers.wait, BOUND)
        loop.call_soon(pass_the_timeout)
        raise Snooze("1h")

    job = poll.enqueue()
    with bank.app.worker_thread():
        wait_until(bank.answers.is_set)
        wait_until(lambda: bank.state(job)[0] != "running")
    assert bank.state(job) == ("pending", 0)


@only_logic
def test_a_batch_that_succeeds_does_not_wait_for_a_call_that_it_has_left(bank: Bank) -> None:  # contract: R3
    mail = Queue(bank, "lease", "attempt")

    @mail.subscribe(batch_size=2, timeout=60)
    async def notify(bodies: list[str]) -> list[Ack]:
        asyncio.get_running_loop().run_in_executor(None, bank.answers.wait, 3 * BOUND)
        return [Ack() for _ in bodies]

    mail.add("a", "b", attempt=1)
    with bank.app.worker_thread():
        wait_until(lambda: not mail.rows())
        bank.answers.set()


@only_logic
def test_a_call_returns_its_result_or_raises_its_error(bank: Bank) -> None:  # contract: R3
    @bank.jobs.job(name="parse", max_attempts=1, timeout=60)
    async def parse(ctx: Context) -> None:
        assert await asyncio.to_thread(current_context) is ctx
        await asyncio.to_thread(int, "x")

    job = parse.enqueue()
    bank.app.run_burst()
    assert bank.app.jobs.get(job.id).error_class == "ValueError"


@only_logic
@pytest.mark.parametrize("owner", ["loop", "executor"])
async def test_the_applications_own_loop_and_executor_stay(app_factory: Callable[..., App], owner: str) -> None:
    # contract: R3
    threads: list[str] = []

    @asynccontextmanager
    async def lifespan() -> Any:
        if owner == "executor":
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(thread_name_prefix="executor"))
        yield

    app = app_factory(lifespan=lifespan)

    @app.job(name="look", max_attempts=1, timeout=60)
    async def look() -> None:
        threads.append((await asyncio.to_thread(threading.current_thread)).name)

    look.enqueue()
    if owner == "executor":
        await asyncio.to_thread(app.run_burst)
    else:
        async with app.worker():
            await asyncio.to_thread(wait_until, lambda: threads)
    await app.aclose()
    assert threads[0].startswith("executor" if owner == "executor" else "asyncio")
