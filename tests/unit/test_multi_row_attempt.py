"""A transactional multi-row attempt that loses one of its rows (L8, Q4)."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, cast

import pytest

from rowlock import JobGroup
from rowlock.store.types import SettleResult
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.attempts.stray_tasks import current
from support.scripted import SlotsHarness


class Transaction:
    """Notes whether it was committed. `verdicts` are the database's answers to the settlements."""

    def __init__(self, *verdicts: SettleResult) -> None:
        self.verdicts = list(verdicts)
        self.committed = self.in_doubt = False
        self.merged: set[object] = set()

    def finish(self) -> None: ...

    def settle(self, settlements: list[Any]) -> list[SettleResult]:
        return self.verdicts or [SettleResult.SETTLED] * len(settlements)

    def commit(self) -> None:
        self.committed = True


@pytest.mark.parametrize("seen_by", ["the renewal", "the settlement", "nobody"])
async def test_one_lost_row_rolls_back_the_batch_and_requeues_the_others(seen_by: str) -> None:
    jobs = JobGroup()

    @jobs.job(max_attempts=2, timeout=5, transactional=True)
    def adds() -> None:
        if seen_by == "the renewal":
            cast("Attempt", current.get()).parts[1].mark_lost()

    harness = SlotsHarness(jobs)
    lost = SettleResult.LOST if seen_by == "the settlement" else SettleResult.SETTLED
    transaction: Any = Transaction(SettleResult.SETTLED, lost, SettleResult.SETTLED)

    @contextmanager
    def begun(_: Any) -> Generator[Any]:
        yield transaction

    harness.slots.batch_size = 3
    for (
        spec
    ) in harness.slots.registry.specs.values():  # the job stands in for a subscription, which gets a list of rows
        spec.handler = lambda _rows, _context: adds.handler()
    harness.slots.transactions = SimpleNamespace(health=harness.service_health("handlers"), open=begun)  # type: ignore[assignment]
    harness.start(*(harness.record(adds) for _ in range(3)))
    await harness.ended()
    if seen_by == "nobody":
        assert transaction.committed
        assert harness.outcomes == {"succeeded": 3}
        assert harness.held == {}
    else:
        assert not transaction.committed
        assert [(each.id, each.outcome) for each in harness.settler.given] == [(1, "interrupted"), (3, "interrupted")]
        assert harness.lost == 1
    harness.close()
