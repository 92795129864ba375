"""One attempt, with a stub settler (R1, R3, R4, R6, S4, S6, H2)."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from rowlock import Ack, Context, Dead, Drop, JobGroup, Retry, SafeError, Snooze
from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.model.attempts.stop import StopReason
from rowlock.store import clock
from rowlock.store.types.leases import SettleResult
from rowlock.worker.attempts import attempt, stray_tasks
from rowlock.worker.background_service import NoProgress
from rowlock.worker.runtime import fault_points
from support.middleware import after, before
from support.scripted import SlotsHarness
from support.signatures import taking
from support.stops import is_asked_to_stop
from support.waiting import wait_until_async


@dataclass(frozen=True)
class Input:
    n: int


@contextmanager
def contained() -> Iterator[None]:
    loop = asyncio.get_running_loop()
    stray_tasks.install(loop)
    try:
        yield
    finally:
        stray_tasks.uninstall(loop)


async def test_a_sync_and_an_async_handler_succeed_and_free_their_slots() -> None:
    jobs, threads = JobGroup(), []

    @jobs.job(max_attempts=1, timeout=5)
    async def in_loop(input: Input) -> None:
        threads.append(threading.current_thread())

    @jobs.job(max_attempts=1, timeout=5)
    def in_thread(ctx: Context, input: Input) -> None:
        threads.append(threading.current_thread())

    harness = SlotsHarness(jobs)
    for job in (in_loop, in_thread):
        assert (await harness.run(job, '{"input":{"n":1}}')).state is State.SUCCEEDED
    assert threads[0] is threading.current_thread()
    assert threads[1].name.startswith("rowlock-job")
    assert not harness.slots.running
    harness.close()


@pytest.mark.parametrize("way", ["returned", "raised"])
@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_outcomes_mean_the_same_returned_or_raised(way: str, kind: str) -> None:
    """contract: R6"""
    jobs, say = JobGroup(), list[Any]()

    def answer() -> Any:
        if way == "raised":
            raise say[0]
        return say[0]

    @jobs.job(max_attempts=2, timeout=5)
    async def in_loop() -> Retry | Snooze | Dead | Drop | Ack | None:
        return answer()

    @jobs.job(max_attempts=2, timeout=5)
    def in_thread() -> Retry | Snooze | Dead | Drop | Ack | None:
        return answer()

    harness = SlotsHarness(jobs)
    got = []
    for said in (Ack(), Drop(), Retry(delay=3), Snooze(60), Dead("no")):
        say[:] = [said]
        settlement = await harness.run(in_loop if kind == "async" else in_thread)
        got.append((settlement.outcome, settlement.state, settlement.delay_ms, settlement.refund))
    assert got == [
        ("succeeded", State.SUCCEEDED, None, False),
        ("drop", State.SUCCEEDED, None, False),
        ("retry", State.PENDING, 3_000, False),
        ("snooze", State.PENDING, 60_000, True),
        ("dead", State.DEAD, None, False),
    ]
    harness.close()


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_whatever_a_handler_raises_is_a_failed_attempt(error: type[BaseException], kind: str) -> None:
    """contract: R4"""
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5)
    async def in_loop() -> None:
        raise error

    @jobs.job(max_attempts=2, timeout=5)
    def in_thread() -> None:
        raise error

    harness = SlotsHarness(jobs)
    settlement = await harness.run(in_loop if kind == "async" else in_thread)
    assert (settlement.state, settlement.category, settlement.delay_ms) == (State.PENDING, ErrorCategory.FAILED, 1_000)
    assert settlement.error_class is not None
    assert settlement.error_class.endswith(error.__name__)
    harness.close()


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, GeneratorExit])
async def test_a_task_that_a_handler_started_cannot_end_the_loop(error: type[BaseException]) -> None:
    """contract: R4"""
    jobs, told = JobGroup(), list[Any]()

    async def stray() -> None:
        raise error

    @jobs.job(max_attempts=1, timeout=5)
    async def starts_a_task() -> None:
        task = asyncio.create_task(stray())
        await asyncio.wait({task})

    harness = SlotsHarness(jobs)
    harness.loop.set_exception_handler(lambda _loop, context: told.append(context))
    with contained():
        settlement = await harness.run(starts_a_task)
    assert (settlement.state, settlement.error_class) == (State.DEAD, error.__name__)


async def test_a_cancel_that_the_library_did_not_send_is_a_failure() -> None:
    """contract: R4"""
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5)
    async def awaits_a_cancelled_task() -> None:
        task = asyncio.create_task(asyncio.Event().wait())
        task.cancel()
        await task

    harness = SlotsHarness(jobs)
    assert (await harness.run(awaits_a_cancelled_task)).category is ErrorCategory.FAILED


async def test_the_deadline_sets_the_reason_before_it_cancels() -> None:
    """contract: R3, R7"""
    jobs, reasons = JobGroup(), list[Any]()

    @jobs.job(max_attempts=1, timeout=0.02)
    async def slow(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            reasons.append((is_asked_to_stop(ctx), ctx.stop_reason))

    harness = SlotsHarness(jobs)
    settlement = await harness.run(slow)
    assert (settlement.state, settlement.category) == (State.DEAD, ErrorCategory.TIMED_OUT)
    assert reasons == [(True, StopReason.TIMEOUT)]


async def test_what_a_late_handler_returns_does_not_count() -> None:
    """contract: R3"""
    jobs = JobGroup()

    @jobs.job(max_attempts=1, timeout=0.02)
    async def swallows() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return

    harness = SlotsHarness(jobs)
    assert (await harness.run(swallows)).category is ErrorCategory.TIMED_OUT


async def test_a_handler_that_blocks_the_loop_past_its_deadline_is_timed_out() -> None:
    """contract: R3"""
    jobs, blocked = JobGroup(), threading.Event()

    @jobs.job(max_attempts=1, timeout=0.02)
    async def blocks() -> None:
        blocked.wait(0.05)

    harness = SlotsHarness(jobs)
    assert (await harness.run(blocks)).category is ErrorCategory.TIMED_OUT


async def test_an_overrun_last_attempt_is_settled_and_keeps_its_slot(caplog: pytest.LogCaptureFixture) -> None:
    """contract: R3, H1"""
    jobs, go_on = JobGroup(), threading.Event()

    @jobs.job(max_attempts=1, timeout=0.02, overrun=0.02)
    def hangs() -> None:
        go_on.wait(20)

    harness = SlotsHarness(jobs, slots=1)
    harness.start(harness.record(hangs))
    await wait_until_async(lambda: harness.settler.given)
    assert harness.settler.given[0].category is ErrorCategory.TIMED_OUT
    assert len(harness.slots.running) == 1
    assert len(harness.stuck) == 1, "every slot of the queue is held by a handler past its overrun"
    with caplog.at_level(logging.WARNING, "rowlock"):
        go_on.set()
        await harness.ended()
    assert len(harness.settler.given) == 1, "what it returned is dropped"
    assert sum("was dropped" in line.getMessage() for line in caplog.records) == 1
    harness.close()


async def test_a_lost_lease_cancels_the_handler_and_discards_its_result() -> None:
    """contract: L3"""
    jobs, started, reasons = JobGroup(), asyncio.Event(), list[Any]()

    @jobs.job(max_attempts=2, timeout=5)
    async def works(ctx: Context) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            reasons.append(ctx.stop_reason)

    harness = SlotsHarness(jobs)
    [attempt] = harness.start(harness.record(works))
    await started.wait()
    attempt.mark_lost()
    attempt.lose()
    await harness.ended()
    assert reasons == [StopReason.LOST]
    assert harness.settler.given == []
    assert harness.lost == 1


async def test_the_first_check_after_a_freeze_reports_the_lost_lease(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """contract: L3"""
    jobs, effects = JobGroup(), list[str]()

    @jobs.job(max_attempts=2, timeout=5)
    def works(ctx: Context) -> None:
        ctx.raise_if_lost()
        effects.append("before")
        monkeypatch.setattr(attempt, "monotonic", lambda: clock.monotonic() + 60)  # as long as the lease
        ctx.raise_if_lost()
        effects.append("after")

    harness = SlotsHarness(jobs)
    harness.start(harness.record(works))
    await harness.ended()
    assert effects == ["before"]
    assert harness.settler.given == []
    assert harness.lost == 1
    assert {line.levelname for line in caplog.records} == {"WARNING"}, "it isn't the handler's failure"
    harness.close()


@pytest.mark.parametrize("is_loss_known", [False, True])
async def test_a_lost_record_is_not_started_beside_its_first_attempt_in_this_process(is_loss_known: bool) -> None:
    """contract: L3"""
    jobs, go_on = JobGroup(), threading.Event()

    @jobs.job(max_attempts=5, timeout=5)
    def works() -> None:
        go_on.wait(20)

    harness = SlotsHarness(jobs)
    record = harness.record(works)
    [attempt] = harness.start(record)
    if is_loss_known:
        attempt.lose()
    harness.start(record._replace(token="another", attempt=2))
    assert harness.lost == 1
    [given] = harness.settler.given
    assert (given.outcome, given.refund, given.token) == ("interrupted", True, "another")
    assert given.delay_ms, "not at once, or it would come straight back"
    go_on.set()
    await harness.ended()
    harness.start(record._replace(token="third", attempt=2))
    await harness.ended()
    assert harness.settler.outcomes() == ["interrupted", "succeeded"]
    harness.close()


async def test_a_record_that_cannot_be_run_is_blocked_and_keeps_its_attempt() -> None:
    """contract: S4, W5"""
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5)
    async def takes(input: Input) -> None: ...

    harness = SlotsHarness(jobs)
    cases = {
        ErrorCategory.UNKNOWN_JOB: await harness.run(takes, job="another"),
        ErrorCategory.SCHEMA_MISMATCH: await harness.run(takes, fingerprint="f" * 64),
        ErrorCategory.CORRUPT_PAYLOAD: await harness.run(takes, '{"input":{"n":"one"}}'),
        ErrorCategory.INVALID_POLICY: await harness.run(takes, '{"input":{"n":1}}', timeout_ms=4_000_000),
    }
    for category, settlement in cases.items():
        assert (settlement.state, settlement.category, settlement.refund) == (State.BLOCKED, category, True)
    assert (await harness.run(takes, "[" * 100_000)).category is ErrorCategory.CORRUPT_PAYLOAD


async def test_what_an_upgrade_function_raises_is_a_failed_attempt() -> None:
    """contract: R4, J10"""
    jobs = JobGroup()

    @dataclass(frozen=True)
    class Old:
        text: str

    def upgrade(old: Old) -> Input:
        raise SystemExit(old.text)

    @jobs.job(max_attempts=2, timeout=5, accepts=[taking(Old, upgrade)])
    async def takes(input: Input) -> None: ...

    harness = SlotsHarness(jobs)
    settlement = await harness.run(takes, '{"input":{"text":"x"}}', fingerprint=takes._definition.fingerprints[1])
    assert (settlement.category, settlement.error_class) == (ErrorCategory.FAILED, "SystemExit")


async def test_the_log_has_the_traceback_and_the_record_only_what_is_safe(caplog: pytest.LogCaptureFixture) -> None:
    """contract: S6"""
    jobs, live = JobGroup(), list[Any]()

    @jobs.job(max_attempts=1, timeout=5)
    async def fails(input: Input) -> None:
        raise ValueError(f"secret {input.n}")

    @jobs.job(max_attempts=1, timeout=5)
    async def fails_safely() -> None:
        raise SafeError("the upstream said no\0")

    harness = SlotsHarness(jobs)
    harness.resources.failure = (lambda error, ctx: live.append((error, ctx.id)),)
    with caplog.at_level(logging.DEBUG):
        settlement = await harness.run(fails, '{"input":{"n":4711}}')
        safe = await harness.run(fails_safely)
    assert (settlement.error_class, settlement.summary) == ("ValueError", None)
    assert safe.summary == "the upstream said no\\x00"
    [line] = [each for each in caplog.records if each.exc_info and each.exc_info[1] is live[0][0]]
    assert (line.__dict__["rowlock_job"], line.__dict__["rowlock_job_id"]) == (fails.name, live[0][1])
    assert "in fails\n" in caplog.text
    assert "ValueError: secret 4711" in caplog.text
    assert str(live[0][0]) == "secret 4711", "the hook gets the live exception"


async def test_middleware_runs_on_the_handlers_thread() -> None:
    """contract: H2"""
    jobs, seen = JobGroup(), list[Any]()

    @jobs.job(max_attempts=2, timeout=5)
    def works() -> None:
        seen.append(threading.get_ident())

    def note(ctx: Context) -> None:
        seen.append(threading.get_ident())

    def leaves(ctx: Context) -> None:
        raise SystemExit(ctx.id)

    harness = SlotsHarness(jobs)
    harness.resources.middleware = (before(note), after(note))
    assert (await harness.run(works)).outcome == "succeeded"
    assert len(seen) == 3
    assert len(set(seen)) == 1
    harness.resources.middleware = (before(leaves),)
    assert (await harness.run(works)).category is ErrorCategory.FAILED, "R4 counts what would have ended the process"
    harness.close()


async def test_a_failed_dispatch_requeues_every_job_and_refunds_its_attempt() -> None:
    """contract: C3"""
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5)
    async def works() -> None: ...

    harness = SlotsHarness(jobs)
    fault_points.arm("claimed", RuntimeError("armed"))
    with pytest.raises(NoProgress):
        harness.slots.start_claimed([harness.record(works) for _ in range(3)], harness.loop.time())
    assert harness.settler.outcomes() == ["interrupted"] * 3
    assert all(each.refund and each.delay_ms is None for each in harness.settler.given)
    assert not harness.slots.running


async def test_a_drain_requeues_unstarted_jobs_without_spending_attempts() -> None:
    """contract: M6"""
    jobs, ran = JobGroup(), list[Any]()

    @jobs.job(max_attempts=2, timeout=5)
    async def in_loop() -> None:
        ran.append(1)

    harness = SlotsHarness(jobs)
    harness.start(harness.record(in_loop))  # its task hasn't started running yet
    harness.resources.begin_shutdown()
    harness.start(harness.record(in_loop))
    await harness.ended()
    assert ran == []
    assert harness.settler.outcomes() == ["interrupted", "interrupted"]
    assert not any(each.handed_back for each in harness.settler.given), "they were not running"


async def test_at_the_end_of_the_shutdown_running_attempts_are_requeued() -> None:
    """contract: M6"""
    jobs, reasons, release = JobGroup(), list[Any](), threading.Event()

    @jobs.job(max_attempts=2, timeout=5)
    async def ends_when_cancelled(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            reasons.append(ctx.stop_reason)

    @jobs.job(max_attempts=2, timeout=5)
    async def raises_when_cancelled() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise ValueError from None

    @jobs.job(max_attempts=2, timeout=5)
    async def completes_when_cancelled() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return

    @jobs.job(max_attempts=2, timeout=5)
    def looks_at_the_context(ctx: Context) -> None:
        while ctx._backend.stop.reason is None:
            release.wait(0.001)
        raise ValueError

    harness = SlotsHarness(jobs)
    every = (ends_when_cancelled, raises_when_cancelled, completes_when_cancelled, looks_at_the_context)
    attempts = harness.start(*(harness.record(job) for job in every))
    await wait_until_async(lambda: all(attempt.begun is not None for attempt in attempts))
    harness.resources.begin_shutdown()
    harness.slots.drain()
    assert is_asked_to_stop(attempts[0].context()), "they see that the worker stops"
    assert attempts[0].context().stop_reason is None
    harness.slots.cut_off()
    await harness.ended()
    by_id = {each.id: each for each in harness.settler.given}
    handed = [by_id[attempt.id].handed_back for attempt in attempts]
    assert handed == [True, True, False, True]
    assert by_id[attempts[2].id].outcome == "succeeded"
    assert reasons == [StopReason.SHUTDOWN]
    harness.close()


@pytest.mark.parametrize(
    ("answer", "result", "outcome"),
    [
        (Retry(), SettleResult.REQUEUED, "interrupted"),
        (Retry(), SettleResult.COMPENSATING, "interrupted"),
        (Dead("no"), SettleResult.COMPENSATING, "dead"),
        (Retry(), SettleResult.CANCELLED, "cancelled"),
    ],
)
async def test_the_counted_outcome_follows_what_the_store_has_written(
    answer: Retry | Dead, result: SettleResult, outcome: str
) -> None:
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5)
    async def works() -> None:
        raise answer

    harness = SlotsHarness(jobs)
    settlement = await harness.run(works)
    harness.slots.on_settled(harness.held[settlement.token], settlement, result)
    assert harness.outcomes == {outcome: 1}


async def test_a_job_that_is_claimed_with_a_cancel_request_does_not_start() -> None:
    """contract: O4"""
    jobs = JobGroup()
    ran: list[int] = []

    @jobs.job(max_attempts=2, timeout=5)
    async def works() -> None:
        ran.append(1)

    settlement = await SlotsHarness(jobs).run(works, cancelled=True)
    assert settlement.state is State.CANCELLED
    assert not ran
