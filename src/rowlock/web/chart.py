"""The overview's history chart, rendered on the server with one bar per 15 minutes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rowlock.store.history import Quarter

LEAST = 3.0
"""The minimum height of a bar in percent, so that one attempt is visible beside thousands."""


class Bar(NamedTuple):
    """One 15-minute bar of the chart, with the heights of its succeeded and failed parts in percent."""

    quarter: Quarter
    succeeded: float
    failed: float


def bars(quarters: Sequence[Quarter]) -> list[Bar]:
    """Return one bar per 15-minute interval, scaled so that the tallest is 100 percent."""
    peak = max(each.succeeded + each.failed for each in quarters) or 1
    drawn: list[Bar] = []
    for each in quarters:
        failed = max(each.failed / peak * 100, LEAST) if each.failed else 0.0
        succeeded = min(max(each.succeeded / peak * 100, LEAST), 100 - failed) if each.succeeded else 0.0
        drawn.append(Bar(each, succeeded, failed))
    return drawn
