"""The chaos run holds new work back while the machine is busy."""

import math
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from chaos import pace
from support.waiting import BOUND, wait_until


@dataclass
class Machine:
    """It is busy until a test says otherwise. `turn` is a thread that waits to send work."""

    pace: pace.Pace
    turn: Future[None] = field(init=False)
    is_idle: bool = False
    idle: int = 0
    total: int = 0

    def cpu_times(self) -> tuple[int, int]:
        self.idle += self.is_idle
        self.total += 1
        return self.idle, self.total


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    busy = Machine(pace.Pace())
    monkeypatch.setattr(pace, "cpu_times", busy.cpu_times)
    monkeypatch.setattr(pace, "TICK", 0.001)
    monkeypatch.setattr(pace, "LONGEST_PAUSE", math.inf)
    with ThreadPoolExecutor(2) as threads:
        busy.turn = threads.submit(busy.pace.wait)
        threads.submit(busy.pace.run)
        try:
            wait_until(lambda: busy.total > 20)
            assert not busy.turn.done()
            yield busy
        finally:
            busy.pace.end()


def test_work_goes_on_when_the_machine_is_idle(machine: Machine) -> None:
    machine.is_idle = True
    machine.turn.result(BOUND)


def test_work_goes_on_slowly_if_the_machine_stays_busy(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace, "LONGEST_PAUSE", 0.01)
    machine.turn.result(BOUND)


def test_nobody_waits_after_the_end(machine: Machine) -> None:
    machine.pace.end()
    machine.turn.result(BOUND)
    machine.pace.wait()
