"""The history on the overview, drawn by the server: a bar for each quarter of an hour."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rowlock.store.history import Quarter

LEAST = 3.0
"""The minimum height of a bar in percent, so that one attempt is visible beside thousands."""


class Bar(NamedTuple):
    """A quarter of an hour, and the heights of its two parts in percent."""

    quarter: Quarter
    succeeded: float
    failed: float


def bars(quarters: Sequence[Quarter]) -> list[Bar]:
    """Return a bar for each quarter. The highest has 100 percent."""
    peak = max(each.succeeded + each.failed for each in quarters) or 1
    drawn: list[Bar] = []
    for each in quarters:
        failed = max(each.failed / peak * 100, LEAST) if each.failed else 0.0
        succeeded = min(max(each.succeeded / peak * 100, LEAST), 100 - failed) if each.succeeded else 0.0
        drawn.append(Bar(each, succeeded, failed))
    return drawn
