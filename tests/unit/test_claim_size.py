"""The size of the claim that follows a failed one (K2)."""

from typing import Any
from unittest.mock import Mock

import pytest

from rowlock.worker.claim import claimers
from support.scripted import ScriptedDatabase, SlotsHarness


@pytest.mark.parametrize(("took_s", "next_size"), [(6, 4), (600, 1), (0.1, 16)])
async def test_only_a_slow_failure_shrinks_the_next_claim(
    monkeypatch: pytest.MonkeyPatch, took_s: float, next_size: int
) -> None:
    # contract: K2
    sizes: list[int] = []
    monkeypatch.setattr(claimers, "monotonic", lambda: len(sizes) * took_s)

    def claim(limit: int, _request: Any) -> None:
        sizes.append(limit)
        raise ConnectionResetError

    harness = SlotsHarness(db=ScriptedDatabase(claim=claim), slots=16)
    claimer = claimers.LeaseClaimer(harness.slots, harness.service_health("claim"), Mock(claim=claim))
    for _ in range(2):
        with pytest.raises(ConnectionResetError):
            await claimer.claim(16)
    assert sizes == [16, next_size]
