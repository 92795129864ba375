"""Bar charts of the attempt history. The server renders them as SVG."""

from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import NamedTuple

from rowlock.model.helpers.durations import humanize
from rowlock.store.history import MINUTE, Counters, sum_counters
from rowlock.web import formatting

MIN_HEIGHT_PERCENT = 3.0
"""The minimum height of a bar in percent, so that one attempt is visible beside thousands."""
_ROUND_COUNTS = [digit * 10**power for power in range(12) for digit in (1, 2, 3, 5)]
_ROUND_SECONDS = [
    *(ms / 1000 for ms in _ROUND_COUNTS[:12]),
    *(unit * number for unit in (1, 60, 3_600) for number in (1, 2, 3, 5, 10, 15, 30)),
]
type History = Mapping[datetime, Counters]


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
    ticks: list[str]
    """The labels of the vertical axis, from the top down. They are evenly spaced, and end with 0."""


def throughput_chart(history: History) -> Chart:
    """Return the chart of succeeded and failed attempts."""
    return _build_chart(
        "Throughput", history, lambda c: Bar(f"{c.succeeded:,} succeeded, {c.failed:,} failed", c.succeeded, c.failed)
    )


def all_charts(history: History) -> list[Chart]:
    """Return the charts of throughput, failures, run time and waiting time."""
    return [
        throughput_chart(history),
        _build_chart("Failures", history, lambda c: Bar(f"{c.failed:,} failed", 0, c.failed)),
        _build_chart("Run time", history, lambda c: _time_bar(c.run_time), is_time=True),
        _build_chart("Waiting time", history, lambda c: _time_bar(c.waiting_time), is_time=True),
    ]


def _time_bar(percentile: Callable[[int], timedelta | None]) -> Bar:
    median = percentile(50)
    p95 = percentile(95)
    if median is None or p95 is None:
        return Bar("", 0, 0)
    normal = max(median, timedelta.resolution).total_seconds()  # a time of zero gets a bar, too
    summary = f"median {formatting.duration(median)}, p95 {formatting.duration(p95)}"
    return Bar(summary, normal, 0, (p95 - median).total_seconds())


def _build_chart(title: str, history: History, measure: Callable[[Counters], Bar], *, is_time: bool = False) -> Chart:
    """Return one bar for each bucket, scaled so that the top of the axis is 100 percent."""
    first, second, *_ = history
    width = second - first
    unscaled = {at: measure(counters) for at, counters in history.items()}
    tallest = max(unscaled.values(), key=lambda bar: bar.height)
    tick = _round_tick(tallest.height, is_time=is_time)
    axis_max = 2 * tick
    bars: list[Bar] = []
    for at, bar in unscaled.items():
        failed = max(bar.failed / axis_max * 100, MIN_HEIGHT_PERCENT) if bar.failed else 0.0
        normal = min(max(bar.normal / axis_max * 100, MIN_HEIGHT_PERCENT), 100 - failed) if bar.normal else 0.0
        tail = max(bar.height / axis_max * 100 - normal - failed, 0.0) if bar.tail else 0.0
        bars.append(Bar(f"{at:%a %H:%M} UTC: {bar.label}", normal, failed, tail))
    caption = f"peak {'minute' if width == MINUTE else humanize(width)}: {tallest.label}" if tallest.height else "none"
    ticks = [
        formatting.duration(timedelta(seconds=value)) if is_time else f"{value:,.0f}" for value in (axis_max, tick)
    ]
    return Chart(title, bars, caption, len(bars) * width, sum_counters(history.values()), [*ticks, "0"])


def _round_tick(peak: float, *, is_time: bool) -> float:
    """Return the smallest round count, or number of seconds, that is at least half of `peak`."""
    ticks = _ROUND_SECONDS if is_time else _ROUND_COUNTS
    return next((each for each in ticks if 2 * each >= peak), peak / 2)
