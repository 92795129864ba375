"""One timer for all deadlines of a queue (R3), and attempts that are freed as soon as they end (H3)."""

import asyncio
import gc
import weakref
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from rowlock import JobGroup
from rowlock.worker.attempts.deadline import Deadline
from rowlock.worker.claim.deadline_timer import DeadlineTimer
from support.scripted import SlotsHarness


class FakeLoop:
    """An event loop whose timers the test fires manually."""

    def __init__(self) -> None:
        self.timers: list[Any] = []

    def call_later(self, delay: float, callback: Any) -> Any:
        timer = SimpleNamespace(delay=delay, ring=callback, cancelled=False)
        timer.cancel = lambda: setattr(timer, "cancelled", True)
        self.timers.append(timer)
        return timer

    @property
    def armed(self) -> list[Any]:
        return [timer for timer in self.timers if not timer.cancelled]


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    at = [100.0]
    for module in "attempts.deadline", "claim.deadline_timer":
        monkeypatch.setattr(f"rowlock.worker.{module}.monotonic", lambda: at[0])
    return at


def attempt(deadline: float, told: list[float]) -> Any:
    made = SimpleNamespace(deadline=Deadline(60, renew_until=0))
    made.deadline.at = deadline
    made.deadline.watch()

    def on_deadline() -> None:
        if made.deadline.check():
            told.append(deadline)

    made.on_deadline = on_deadline
    return made


def test_the_timer_fires_at_the_earliest_deadline_for_due_attempts(now: list[float]) -> None:
    # contract: R3
    loop, told = FakeLoop(), list[float]()
    running = {str(deadline): attempt(deadline, told) for deadline in (130.0, 110.0, 110.0004, 120.0)}
    deadline_timer = DeadlineTimer(loop, running)  # type: ignore[arg-type]
    for one in running.values():
        deadline_timer.set(one.deadline.check_at)
    assert [timer.delay for timer in loop.armed] == [10.0]
    now[0] = 110.0
    loop.armed[0].ring()
    assert told == [110.0, 110.0004]
    assert [timer.delay for timer in loop.armed] == [10.0]


def test_the_timer_rearms_after_firing_with_nothing_due(now: list[float]) -> None:
    # contract: R3, H3
    loop, told = FakeLoop(), list[float]()
    running = {"gone": attempt(110.0, told)}
    deadline_timer = DeadlineTimer(loop, running)  # type: ignore[arg-type]
    deadline_timer.set(110.0)
    del running["gone"]
    running["next"] = attempt(139.0, told)
    deadline_timer.set(139.0)  # later than the armed timer, which stays unchanged
    assert len(loop.timers) == 1
    now[0] = 110.0
    loop.armed[0].ring()
    assert (told, [timer.delay for timer in loop.armed]) == ([], [29.0])
    running.clear()
    now[0] = 139.0
    loop.armed[0].ring()
    assert (told, loop.armed, deadline_timer.at) == ([], [], float("inf"))


def test_an_extended_deadline_moves_the_timeout_and_the_end_of_renewal(now: list[float]) -> None:
    # contract: R3, L4
    deadline = Deadline(10, renew_until=0)
    deadline.start(grace_s=5)
    assert (deadline.watch(), deadline.renew_until) == (110, 115)
    now[0] = 108
    deadline.extend()
    now[0] = 110
    assert not deadline.check()
    assert (deadline.check_at, deadline.renew_until) == (118, 123)
    now[0] = 118
    assert deadline.check()


def test_an_attempt_and_its_task_are_freed_when_they_end_without_the_collector() -> None:
    # contract: H3
    jobs = JobGroup()

    @jobs.job(max_attempts=1, timeout=timedelta(hours=1))
    async def works() -> None:
        await asyncio.sleep(0)

    @jobs.job(max_attempts=1, timeout=timedelta(hours=1))
    async def fails() -> None:
        raise ValueError

    async def main() -> None:
        harness = SlotsHarness(jobs)
        attempts = harness.start(harness.record(works), harness.record(fails))
        seen = [weakref.ref(each.task) for each in attempts]
        await harness.ended()
        del attempts
        harness.held.clear()
        harness.settler.__init__()  # type: ignore[misc]
        await asyncio.sleep(0)
        assert [task() for task in seen] == [None, None]
        harness.slots.deadline_timer.stop()
        harness.close()

    gc.disable()
    try:
        asyncio.run(main())
    finally:
        gc.enable()
