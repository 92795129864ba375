"""Writing settlements, with scripted answers of the database. contract: L1, L6, K2"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from rowlock import JobGroup
from rowlock.errors import DatabaseUnavailable
from rowlock.model.attempts.attachments import Attachment
from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State, success_settlement
from rowlock.store.clock import monotonic
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.types.claims import ClaimResult
from rowlock.store.types.leases import SettleResult
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.attempts.states import Trigger
from rowlock.worker.background_service import run_supervised
from rowlock.worker.claim.claimers import JobClaimer
from rowlock.worker.runtime import fault_points
from rowlock.worker.settler import Settler
from support.scripted import ScriptedDatabase, SlotsHarness, all_of
from support.waiting import wait_until_async


@asynccontextmanager
async def settling(**answers: Any) -> AsyncIterator[tuple[SlotsHarness, Settler]]:
    jobs, db = JobGroup(), ScriptedDatabase(**answers)

    @jobs.job(max_attempts=2, timeout=5)
    async def works() -> None: ...

    harness = SlotsHarness(jobs, db=db, slots=1000)
    harness.job = works
    source: Any = JobLeases(harness.registry.scope("default"))
    settler = Settler(db, harness.service_health("settler"), source, on_written=lambda: None)
    harness.settler = harness.slots.settler = settler
    beat = harness.health.beat("settler")
    task = asyncio.create_task(run_supervised(settler.run, beat, harness.stuck.append))
    try:
        yield harness, settler
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await settler.close()


async def flushed(settler: Settler) -> None:
    async with asyncio.timeout(20):
        await settler.flush()


async def test_settlements_queued_during_a_statement_share_the_next() -> None:
    """contract: L6"""
    go_on = asyncio.Event()

    async def slow(settlements: Sequence[Settlement], **_: Any) -> list[SettleResult]:
        await go_on.wait()
        return [SettleResult.SETTLED] * len(settlements)

    async with settling(settle=slow) as (harness, settler):
        harness.start(harness.record(harness.job))
        await wait_until_async(lambda: harness.db.called("settle"))
        harness.start(*(harness.record(harness.job) for _ in range(700)))
        await harness.ended()
        go_on.set()
        await flushed(settler)
        assert [len(args[0]) for args in harness.db.called("settle")] == [1, 500, 200]
        assert harness.held == {}
        assert harness.outcomes["succeeded"] == 701


async def test_a_lost_lease_is_reported_only_for_its_job() -> None:
    """contract: L6, L3"""

    def second_is_lost(settlements: Sequence[Settlement], **_: Any) -> list[SettleResult]:
        return [SettleResult.LOST if each.id == 2 else SettleResult.SETTLED for each in settlements]

    told = list[Any]()
    async with settling(settle=second_is_lost) as (harness, settler):
        harness.app.on("lost")(told.append)
        harness.start(*(harness.record(harness.job) for _ in range(3)))
        await harness.ended()
        await flushed(settler)
        assert [event.id for event in told] == [2]
        assert harness.outcomes["succeeded"] == 2
        assert harness.held == {}


async def test_a_failed_statement_is_repeated_and_recognises_its_own_effect(caplog: pytest.LogCaptureFixture) -> None:
    """contract: L1, K2"""
    tries = list[bool]()

    def fails_twice(settlements: Sequence[Settlement], *, repeated: bool) -> list[SettleResult]:
        tries.append(repeated)
        if len(tries) <= 2:
            raise DatabaseUnavailable("database 'default' can not be reached")
        return [SettleResult.SETTLED] * len(settlements)

    with caplog.at_level(logging.WARNING, "rowlock"):
        async with settling(settle=fails_twice) as (harness, settler):
            harness.start(harness.record(harness.job))
            await harness.ended()
            await flushed(settler)
            assert not harness.health.beat("settler").failing
    assert tries == [False, True, True]
    assert [line.getMessage().split(" (")[0] for line in caplog.records] == [
        "database 'default' is failing",
        "database 'default' works again",
    ]


async def test_one_settlement_that_cannot_be_written_does_not_stop_the_others() -> None:
    """contract: L6"""

    def refuses_the_third(settlements: Sequence[Settlement], **_: Any) -> list[SettleResult]:
        if any(each.id == 3 for each in settlements):
            raise DatabaseUnavailable("a value that this database refuses")
        return [SettleResult.SETTLED] * len(settlements)

    async with settling(settle=refuses_the_third) as (harness, _):
        harness.start(*(harness.record(harness.job) for _ in range(8)))
        await wait_until_async(lambda: harness.outcomes["succeeded"] == 7)
        assert [attempt.id for attempt in harness.held.values()] == [3]


async def test_a_locked_row_delays_only_its_own_settlement() -> None:
    """contract: L4, L6"""
    unlocked = asyncio.Event()

    def some_are_busy(settlements: Sequence[Settlement], **_: Any) -> list[SettleResult]:
        return [
            SettleResult.BUSY if each.id <= 4 and not unlocked.is_set() else SettleResult.SETTLED
            for each in settlements
        ]

    async def waits(_settlement: Settlement, **_: Any) -> SettleResult:
        await unlocked.wait()
        return SettleResult.SETTLED

    async with settling(settle=some_are_busy, settle_one=waits) as (harness, settler):
        harness.start(*(harness.record(harness.job) for _ in range(6)))
        await wait_until_async(lambda: harness.outcomes["succeeded"] == 2)
        harness.start(harness.record(harness.job))
        await wait_until_async(lambda: harness.outcomes["succeeded"] == 3)
        assert len(harness.db.called("settle_one")) <= 2, "the others are tried again with the batch"
        unlocked.set()
        await flushed(settler)
        assert harness.outcomes["succeeded"] == 7


@pytest.mark.parametrize("result", [SettleResult.LOST, SettleResult.SETTLED])
async def test_a_settlement_stops_waiting_for_a_lock_when_its_lease_is_lost(result: SettleResult) -> None:
    """contract: L3"""

    def settle(_: Sequence[Settlement], *, repeated: bool) -> list[SettleResult]:
        return [result if repeated else SettleResult.BUSY]  # the statement that waited may have been committed

    async def unlimited_retries(*_: Any, **__: Any) -> SettleResult:
        return await asyncio.Future()

    async with settling(settle=settle, settle_one=unlimited_retries) as (harness, settler):
        [attempt] = harness.start(harness.record(harness.job))
        await harness.ended()
        await wait_until_async(lambda: harness.db.called("settle_one"))
        attempt.lose()
        await flushed(settler)
        assert (harness.lost, harness.outcomes["succeeded"]) == ((1, 0) if result is SettleResult.LOST else (0, 1))
        assert harness.held == {}


async def test_a_settlement_that_was_never_written_is_not_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: L3"""
    monkeypatch.setattr("rowlock.worker.settler.MAX_LOCK_WAITS", 0)
    monkeypatch.setattr("rowlock.worker.settler.RETRY_S", 600)

    def settle(_: Sequence[Settlement], *, repeated: bool) -> list[SettleResult]:
        return [SettleResult.SETTLED if repeated else SettleResult.BUSY]  # a repeat takes a deleted row for its own

    async with settling(settle=settle) as (harness, settler):
        [attempt] = harness.start(harness.record(harness.job))
        await harness.ended()
        await wait_until_async(lambda: settler._singles)
        attempt.lose()
        await flushed(settler)
        assert (harness.lost, harness.outcomes["succeeded"]) == (1, 0)


async def test_a_bug_in_the_loop_loses_no_settlement() -> None:
    """contract: H1"""
    async with settling(settle=all_of(SettleResult.SETTLED)) as (harness, settler):
        for error in (RuntimeError("armed"), SystemExit(1)):
            fault_points.arm("settling", error)
            harness.start(harness.record(harness.job))
            await harness.ended()
            await flushed(settler)
        assert harness.outcomes["succeeded"] == 2
        assert harness.health.beat("settler").failures == 2
        assert harness.stuck == []


async def test_one_id_with_two_tokens_never_shares_a_statement() -> None:
    """contract: L1"""
    async with settling(settle=all_of(SettleResult.SETTLED)) as (harness, settler):
        record = harness.record(harness.job)
        [attempt] = harness.start(record)
        await harness.ended()
        await flushed(settler)
        for token in (record.token, "another"):
            settler.add(attempt, success_settlement(record.id, token))
        await flushed(settler)
        assert [len(args[0]) for args in harness.db.called("settle")] == [1, 1, 1]


class SteppedSettler:
    """A settler whose rounds the test runs, for a queue with a backlog. `results` has what each job was told."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for name in ("MAX_DEFER_S", "MAX_LOAN_S"):
            monkeypatch.setattr(f"rowlock.worker.settler.{name}", 600)
        jobs = JobGroup()

        @jobs.job(max_attempts=2, timeout=5)
        async def works() -> None: ...

        self.db: Any = ScriptedDatabase(settle=self._settle)
        self.job, self.harness = works, SlotsHarness(jobs, db=self.db)
        self.source: Any = JobLeases(self.harness.registry.scope("default"))
        self.settler = Settler(self.db, self.harness.service_health("settler"), self.source, on_written=lambda: None)
        self.settler.expect_claim(self.harness.slots, expected=True)
        self.results: dict[int, SettleResult] = {}
        self.writes: list[tuple[list[int], bool]] = []
        monkeypatch.setattr(self.harness.slots, "on_settled", lambda _, s, result: self.results.update({s.id: result}))

    def _settle(self, settlements: Sequence[Settlement], *, repeated: bool) -> list[SettleResult]:
        self.writes.append(([each.id for each in settlements], repeated))
        return [SettleResult.SETTLED] * len(settlements)

    def finish(self, *, in_doubt: bool = False, **changes: Any) -> Attempt:
        """Hand over an attempt's success, or the settlement that `changes` make of it."""
        record = self.harness.record(self.job, lease_ms=600_000)
        attempt = Attempt(self.harness.slots, record, monotonic())
        attempt.transaction = Mock(in_doubt=in_doubt)
        self.settler.add(attempt, msgspec.structs.replace(success_settlement(record.id, record.token), **changes))
        return attempt


async def test_a_claim_reports_only_the_successes_that_it_has_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: L6, L1"""
    stepped = SteppedSettler(monkeypatch)
    skipped, written, other = (stepped.finish().id for _ in range(3))
    failed = stepped.finish(state=State.PENDING, outcome="failed").id
    stepped.db.answers["settle_and_claim"] = lambda *_: ClaimResult([], {written})
    claimer = JobClaimer(
        stepped.harness.slots, stepped.harness.service_health("claim"), stepped.source, stepped.settler
    )

    await claimer.take(stepped.source, 1)
    assert (stepped.results, stepped.settler.backlog) == ({written: SettleResult.SETTLED}, 3)

    await stepped.settler.work()
    assert stepped.writes == [([failed, skipped, other], True)]
    assert (len(stepped.results), stepped.settler.backlog) == (4, 0)


@pytest.mark.parametrize(
    "changes",
    [
        {"state": State.DEAD},
        {"attachment": Attachment("results", ("1", 1))},
        {"yields_to_cancel": True},
        {"category": ErrorCategory.FAILED},
        {"drops_arguments": True},
        {"in_doubt": True},
    ],
    ids=lambda changes: next(iter(changes)),
)
async def test_a_claim_carries_only_plain_successes(monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any]) -> None:
    """contract: L6"""
    stepped = SteppedSettler(monkeypatch)
    plain, other = stepped.finish().id, stepped.finish(**changes).id

    with stepped.settler.deferred_for_claim() as loan:
        assert [each.id for each in loan.successes] == [plain]
        await stepped.settler.work()

    assert stepped.writes == [([other], "in_doubt" in changes)]


async def test_a_lost_lease_drops_only_a_settlement_that_cannot_have_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: L3, L1"""
    stepped = SteppedSettler(monkeypatch)
    held, lost, in_doubt = stepped.finish(), stepped.finish(), stepped.finish(in_doubt=True)

    for attempt in (lost, in_doubt):
        attempt.transition(Trigger.CLOSE)
        stepped.settler.drop(attempt)
    await stepped.settler.work()

    assert stepped.results == {lost.id: SettleResult.LOST} | dict.fromkeys((held.id, in_doubt.id), SettleResult.SETTLED)


async def test_jobs_whose_settlements_have_to_wait_keep_their_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: L4, L6"""
    stepped = SteppedSettler(monkeypatch)
    stepped.settler.expect_claim(stepped.harness.slots, expected=False)
    attempts = locked, reclaiming, lost, written = [stepped.finish() for _ in range(4)]
    reclaiming.may_reclaim = True
    for attempt in attempts:
        attempt.extend_renewal = Mock()
    results = [SettleResult.BUSY, SettleResult.LOST, SettleResult.LOST, SettleResult.SETTLED]
    stepped.db.answers |= {"settle": Mock(return_value=results), "settle_one": lambda *_, **__: asyncio.Future()}

    await stepped.settler.work()

    assert stepped.results == {lost.id: SettleResult.LOST, written.id: SettleResult.SETTLED}
    assert [attempt for attempt in attempts if attempt.extend_renewal.called] == [locked, reclaiming]
    await stepped.settler.close()


async def test_a_wait_for_a_lock_that_has_failed_may_have_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: L1"""
    monkeypatch.setattr("rowlock.worker.settler.OutageBackoff", lambda: Mock(next=lambda: 0))
    settle_one = Mock(side_effect=[DatabaseUnavailable("no answer"), SettleResult.SETTLED])

    async with settling(settle=all_of(SettleResult.BUSY), settle_one=settle_one) as (harness, settler):
        harness.start(harness.record(harness.job))
        await harness.ended()
        await flushed(settler)

    assert [call.kwargs["repeated"] for call in settle_one.call_args_list] == [False, True]
