"""The first signal drains, the second exits, and an immediate repeat is ignored (M6)."""

import signal
from typing import Any

import pytest

from rowlock.worker.process import signals
from rowlock.worker.process.signals import DUPLICATE_SIGNAL_S, Signals


class Loop:
    def call_soon_threadsafe(self, soon: Any) -> None:
        soon()


class Left(Exception):
    """Raised where the process would have exited."""


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [100.0]
    monkeypatch.setattr(signals.time, "monotonic", lambda: now[0])

    def leave(_why: str) -> None:
        raise Left

    monkeypatch.setattr(signals, "exit_now", leave)
    return now


def attached(told: list[str]) -> Signals:
    made = Signals()
    made.attach(Loop(), lambda: told.append("gate"), lambda: told.append("stop"))  # type: ignore[arg-type]
    return made


def test_an_immediately_repeated_signal_is_ignored(clock: list[float]) -> None:
    told = list[str]()
    handler = attached(told)
    handler._handle(signal.SIGINT, None)
    clock[0] += DUPLICATE_SIGNAL_S / 2
    handler._handle(signal.SIGINT, None)
    handler._handle(signal.SIGINT, None)
    assert told == ["gate", "stop"]
    clock[0] += DUPLICATE_SIGNAL_S
    with pytest.raises(Left):
        handler._handle(signal.SIGINT, None)


@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT])
def test_a_further_sigterm_is_ignored(clock: list[float], first: int) -> None:
    told = list[str]()
    handler = attached(told)
    handler._handle(first, None)
    clock[0] += 10
    handler._handle(signal.SIGTERM, None)
    assert told == ["gate", "stop"]


def test_sigint_after_sigterm_is_never_a_duplicate(clock: list[float]) -> None:
    handler = attached([])
    handler._handle(signal.SIGTERM, None)
    with pytest.raises(Left):
        handler._handle(signal.SIGINT, None)
