"""How often a worker polls for finished batches (P3)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from rowlock.features.batches import finalizer as closing
from rowlock.features.batches.sql import EndedPage
from rowlock.worker.monitoring.events import Events, Hooks
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import Outage, ServiceHealth
from support.scripted import ScriptedDatabase


async def test_the_first_check_is_immediate_and_slow_ones_run_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: P3, K3
    now, scans = [0.0], list[int]()

    def check(_ids: list[int]) -> EndedPage:
        now[0] += 0.1
        return EndedPage([], 0)

    monkeypatch.setattr(closing, "monotonic", lambda: now[0])
    db: Any = ScriptedDatabase(end_batches=lambda after: scans.append(after) or EndedPage([], 7), end_batches_of=check)
    events, meter = Events(Hooks()), object()
    guard = ServiceHealth(Outage(db, events), Health().beat("batches"))
    finalizer: Any = closing.BatchFinalizer(db, guard, events, meter, on_enqueued=lambda _: None)  # type: ignore[arg-type]
    loop, pauses = asyncio.get_running_loop(), list[float]()
    for _ in range(2):
        finalizer.check_soon(1)
        pauses.append(finalizer._soon.when() - loop.time())
        assert await finalizer.work() > 4
    assert pauses[0] <= 0
    assert pauses[1] > 0.35
    await finalizer.work()
    assert scans == [0, 7]  # a check between two pages of the scan reads no other batch
