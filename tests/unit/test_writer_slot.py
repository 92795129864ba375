"""Transactional handlers on SQLite run one at a time, with a gap for other writers (L8)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rowlock.store.file_lock import FileLock
from rowlock.worker.claim.transaction_slots import WriterSlot


class Hand:
    """A loop whose timer a test rings by hand."""

    def __init__(self) -> None:
        self.timers: list[tuple[float, Callable[[], None]]] = []

    def call_later(self, delay: float, ring: Callable[[], None]) -> None:
        self.timers.append((delay, ring))


@pytest.mark.parametrize(("took_s", "gap_s"), [(0.0, 0.002), (0.05, 0.05), (3_600.0, 0.11)])
def test_the_write_lock_is_free_between_two_handlers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, took_s: float, gap_s: float
) -> None:
    # contract: L8
    """As long as the handler had it, and not longer than a tenth of a second; nobody takes the place meanwhile."""
    now, woken, loop = [100.0], list[str](), Hand()
    monkeypatch.setattr("rowlock.worker.claim.transaction_slots.monotonic", lambda: now[0])
    here, elsewhere, source = FileLock(tmp_path / "place"), FileLock(tmp_path / "place"), object()
    alone = WriterSlot(here, source, source)  # type: ignore[arg-type]
    alone.on_free(lambda: woken.append("wake"))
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
