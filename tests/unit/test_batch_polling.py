"""How often a worker polls for finished batches (P3)."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from typing import Any

import pytest

from rowlock.features.batches import finalizer as closing
from rowlock.features.batches.sql import EndedPage
from rowlock.worker.monitoring.events import Events, Hooks
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import Outage, ServiceHealth
from support.scripted import ScriptedDatabase


async def test_slow_batch_polls_run_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: P3, K3
    monkeypatch.setattr(closing, "monotonic", partial(next, count(0.0, 0.02)))  # what 10,000 open batches take
    db: Any = ScriptedDatabase(end_batches=lambda _after: EndedPage([], 0))
    events, meter = Events(Hooks()), object()
    guard = ServiceHealth(Outage(db, events), Health().beat("batches"))
    finalizer: Any = closing.BatchFinalizer(db, guard, events, meter, on_enqueued=lambda _: None)  # type: ignore[arg-type]
    loop, pauses = asyncio.get_running_loop(), list[float]()
    for _ in range(2):
        finalizer.poll_soon()
        pauses.append(finalizer._soon.when() - loop.time())
        assert await finalizer.work() == 5.0
    assert pauses[0] <= 0.1
    assert pauses[1] > 0.35
