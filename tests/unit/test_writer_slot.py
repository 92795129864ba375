"""Transactional handlers on SQLite run one at a time, with a gap for other writers (L8)."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from rowlock.store.file_lock import FileLock
from rowlock.worker.claim.writer_slot import MAX_SKIP_S, WriterClaimer, WriterSlot


class FakeLoop:
    """An event loop whose timers the test fires manually."""

    def __init__(self) -> None:
        self.timers: list[tuple[float, Callable[[], None]]] = []

    def call_later(self, delay: float, ring: Callable[[], None]) -> None:
        self.timers.append((delay, ring))


@pytest.mark.parametrize(("took_s", "gap_s"), [(0.0, 0.002), (0.05, 0.05), (3_600.0, 0.11)])
def test_the_write_lock_is_free_between_two_handlers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, took_s: float, gap_s: float
) -> None:
    # contract: L8
    """The pause lasts as long as the handler held the lock, at most 0.1 s. Nobody can take the slot meanwhile."""
    now, woken, loop = [100.0], list[str](), FakeLoop()
    monkeypatch.setattr("rowlock.worker.claim.writer_slot.monotonic", lambda: now[0])
    here, elsewhere, source = FileLock(tmp_path / "place"), FileLock(tmp_path / "place"), object()
    alone = WriterSlot(here, source, source, on_free=lambda: woken.append("wake"))  # type: ignore[arg-type]
    assert alone.take()
    assert not elsewhere.take()
    now[0] += took_s
    given: Any = loop
    alone.leave(given)
    [(delay, ring)] = loop.timers
    assert delay == pytest.approx(gap_s)
    assert not elsewhere.take()
    assert not alone.take()
    assert woken == []
    ring()
    assert woken == ["wake"]
    assert elsewhere.take()
    assert not alone.take()
    elsewhere.release()


async def test_an_empty_claim_of_other_jobs_is_not_repeated_during_a_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: L8
    now = [100.0]
    monkeypatch.setattr("rowlock.worker.claim.writer_slot.monotonic", lambda: now[0])
    writer = WriterSlot(Mock(), Mock(), Mock(), on_free=Mock())
    backlog = [Mock(token="token")]

    def take(source: object, _limit: int) -> tuple[list[Any], float]:
        if source is writer.source:
            return backlog, now[0]
        now[0] += 1  # it scans the backlog
        return [], now[0]

    slots = Mock(start_claimed=lambda records, _: len(records))
    claimer = WriterClaimer(slots, AsyncMock(take=AsyncMock(side_effect=take)), writer)

    async def claims_others() -> bool:
        before = now[0]
        await claimer.claim(4)
        return now[0] > before

    assert await claims_others()
    assert not await claims_others()
    now[0] += MAX_SKIP_S
    assert await claims_others()
    backlog.clear()
    assert not await claims_others()  # this claim finds that the backlog is gone
    assert await claims_others()
