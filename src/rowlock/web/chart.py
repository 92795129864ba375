"""Bar charts of the attempt history. The server renders them as SVG."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from rowlock.model.durations import about
from rowlock.store.history import Counters, combined
from rowlock.web.words import duration

MIN_HEIGHT = 3.0
"""The minimum height of a bar in percent, so that one attempt is visible beside thousands."""
History = Mapping[datetime, Counters]


class Bar(NamedTuple):
    """One bar: its tooltip, and the heights of its normal and its red part in percent."""

    label: str
    normal: float
    failed: float


class Chart(NamedTuple):
    """A chart. `peak` describes its tallest bar, and `total` sums the whole period."""

    title: str
    bars: list[Bar]
    peak: str
    period: timedelta
    total: Counters


def throughput(history: History) -> Chart:
    """Return the chart of succeeded and failed attempts."""
    return _chart(
        "Throughput", history, lambda c: Bar(f"{c.succeeded:,} succeeded, {c.failed:,} failed", c.succeeded, c.failed)
    )


def all_charts(history: History) -> list[Chart]:
    """Return the charts of throughput, failures, run time and waiting time."""
    return [
        throughput(history),
        _chart("Failures", history, lambda c: Bar(f"{c.failed:,} failed", 0, c.failed)),
        _chart("Run time", history, lambda c: _time_bar(c.run_time)),
        _chart("Waiting time", history, lambda c: _time_bar(c.waiting_time)),
    ]


def _time_bar(mean: timedelta | None) -> Bar:
    return Bar(f"{duration(mean)} on average", mean.total_seconds() if mean else 0, 0)


def _chart(title: str, history: History, measure: Callable[[Counters], Bar]) -> Chart:
    """Return one bar for each bucket, scaled so that the tallest is 100 percent."""
    first, second, *_ = history
    width = second - first
    unscaled = {at: measure(counters) for at, counters in history.items()}
    tallest = max(unscaled.values(), key=lambda bar: bar.normal + bar.failed)
    peak = tallest.normal + tallest.failed
    bars: list[Bar] = []
    for at, bar in unscaled.items():
        failed = max(bar.failed / peak * 100, MIN_HEIGHT) if bar.failed else 0.0
        normal = min(max(bar.normal / peak * 100, MIN_HEIGHT), 100 - failed) if bar.normal else 0.0
        bars.append(Bar(f"{at:%a %H:%M} UTC: {bar.label}", normal, failed))
    caption = f"peak {about(width)}: {tallest.label}" if peak else "none"
    return Chart(title, bars, caption, len(bars) * width, combined(history.values()))
