"""Bar charts of the attempt history. The server renders them as SVG."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from rowlock.model.durations import about
from rowlock.store.history import MINUTE, Counters, combined
from rowlock.web.words import duration

MIN_HEIGHT = 3.0
"""The minimum height of a bar in percent, so that one attempt is visible beside thousands."""
History = Mapping[datetime, Counters]


class Bar(NamedTuple):
    """One bar: its tooltip, and the heights of its parts in percent. From the bottom: red, normal, pale."""

    label: str
    normal: float
    failed: float
    tail: float = 0.0
    """For a time, the pale part from the median up to the 95th percentile."""

    @property
    def height(self) -> float:
        """The height of all parts together."""
        return self.normal + self.failed + self.tail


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


def _time_bar(percentile: Callable[[int], timedelta | None]) -> Bar:
    median, p95 = percentile(50), percentile(95)
    if median is None or p95 is None:
        return Bar("", 0, 0)
    normal = max(median, timedelta.resolution).total_seconds()  # a time of zero gets a bar, too
    return Bar(f"median {duration(median)}, p95 {duration(p95)}", normal, 0, (p95 - median).total_seconds())


def _chart(title: str, history: History, measure: Callable[[Counters], Bar]) -> Chart:
    """Return one bar for each bucket, scaled so that the tallest is 100 percent."""
    first, second, *_ = history
    width = second - first
    unscaled = {at: measure(counters) for at, counters in history.items()}
    tallest = max(unscaled.values(), key=lambda bar: bar.height)
    peak = tallest.height
    bars: list[Bar] = []
    for at, bar in unscaled.items():
        failed = max(bar.failed / peak * 100, MIN_HEIGHT) if bar.failed else 0.0
        normal = min(max(bar.normal / peak * 100, MIN_HEIGHT), 100 - failed) if bar.normal else 0.0
        tail = max(bar.height / peak * 100 - normal - failed, 0.0) if bar.tail else 0.0
        bars.append(Bar(f"{at:%a %H:%M} UTC: {bar.label}", normal, failed, tail))
    caption = f"peak {'minute' if width == MINUTE else about(width)}: {tallest.label}" if peak else "none"
    return Chart(title, bars, caption, len(bars) * width, combined(history.values()))
