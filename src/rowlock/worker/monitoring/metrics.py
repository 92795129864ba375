"""Counters and histograms of one application in this process.

Their size grows with the queues, jobs and outcomes that were seen, not with the number of operations.
"""

import os
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Literal, NamedTuple

from rowlock.model.helpers.percentiles import BINS, bin_of
from rowlock.store.process_lock import ProcessLock

BOUNDS_S = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0)
"""The upper bounds of the histograms' buckets, in seconds."""
MAX_SERIES = 1_000
"""Max (queue, job) label pairs. Further pairs are counted together as `OTHERS`."""
OTHERS = ("(other)", "(other)")
SUCCEEDED = ("succeeded", "drop")
FAILED = ("failed", "timed_out", "dead", "blocked", "exhausted")


class Bucket(NamedTuple):
    """A histogram bucket: the number of observations of at most `le` seconds."""

    le: float
    total: int
    """The number of observations, including those of the smaller buckets."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One value of a metric. For a histogram, `value` is the number of observations."""

    labels: Mapping[str, str]
    """The value of each label, by its name."""
    value: float
    sum: float = 0.0
    """For a histogram: the total of the observations, in seconds."""
    buckets: tuple[Bucket, ...] = ()
    """For a histogram: cumulative counts, in order of `le`. No bucket is infinite, because JSON has no such number.

    `value` also counts the observations above the last bucket.
    """


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric with all its samples. Each sample has a value for every name in `labels`."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    """The Prometheus type."""
    help: str
    """A description of what it measures."""
    labels: tuple[str, ...]
    samples: tuple[Sample, ...]
    """One sample for each combination of label values."""

    def value(self, **labels: str) -> float:
        """Return the sum of the samples with these `labels`, 0 if there are none."""
        return sum(each.value for each in self.samples if labels.items() <= each.labels.items())


class Histogram:
    """Counts observations by bucket. Only one thread at a time may write."""

    __slots__ = ("bins", "counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        self.bins = [0] * BINS
        """The counts by `bin_of`, for the charts. The buckets of the metrics are too wide for them."""
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        """Count one observation. A negative duration, caused by a clock change, counts as 0."""
        seconds = max(seconds, 0.0)
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.bins[bin_of(seconds)] += 1
        self.sum += seconds

    def add(self, other: Histogram) -> None:
        """Add the counts of another histogram."""
        self.counts = [mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True)]
        self.bins = [mine + theirs for mine, theirs in zip(self.bins, other.bins, strict=True)]
        self.sum += other.sum

    def sample(self, labels: Mapping[str, str]) -> Sample:
        """Return the current counts as a sample."""
        *totals, count = accumulate(list(self.counts))
        buckets = tuple(Bucket(le, total) for le, total in zip(BOUNDS_S, totals, strict=True))
        return Sample(labels, count, self.sum, buckets)


class Series:
    """The counts of one job in one queue."""

    def __init__(self, queue: str, job: str) -> None:
        self.labels = {"queue": queue, "job_name": job}  # Prometheus reserves the label `job`
        self.enqueued = self.duplicates = self.claimed = self.lost = self.rescued = 0
        self.settled: Counter[str] = Counter()
        """The number of settled attempts, by outcome."""
        self.retried_errors = 0
        """How many of the outcomes `retried` had an exception as their cause. The others may only poll."""
        self.blocked: Counter[str] = Counter()
        """The number of blocked jobs, by failure category."""
        self.latency = Histogram()
        self.seconds = Histogram()

    @property
    def succeeded(self) -> int:
        """The number of attempts that succeeded."""
        return sum(self.settled[outcome] for outcome in SUCCEEDED)

    @property
    def failed(self) -> int:
        """The number of attempts that failed, including Celery's retries after an exception."""
        return sum(self.settled[outcome] for outcome in FAILED) + self.retried_errors

    def count_claimed(self, waited_s: float | None) -> None:
        """Count a claimed job, and how long it waited, if that is known."""
        self.claimed += 1
        if waited_s is not None:
            self.latency.observe(waited_s)

    def count_settled(self, outcome: str, *, has_error: bool = False) -> None:
        """Count a settled attempt."""
        self.settled[outcome] += 1
        self.retried_errors += has_error and outcome == "retried"

    def add(self, other: Series) -> None:
        """Add the counts of another series."""
        for name in ("enqueued", "duplicates", "claimed", "lost", "rescued", "retried_errors"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.settled.update(other.settled.copy())
        self.blocked.update(other.blocked.copy())
        self.latency.add(other.latency)
        self.seconds.add(other.seconds)


class Tally:
    """The counts of one worker. Its event loop writes them without a lock, and any thread can read them."""

    def __init__(self) -> None:
        self._series: defaultdict[str, dict[tuple[str, str], Series]] = defaultdict(dict)

    def series(self, queue: str, job: str, database: str = "") -> Series:
        """Return the counters of a job in a queue. They are per database, because each stores its own history."""
        known = self._series[database]
        series = known.get((queue, job))
        if series is None:
            pair = (queue, job) if len(known) < MAX_SERIES else OTHERS
            series = known.setdefault(pair, Series(*pair))
        return series

    def of_database(self, database: str) -> dict[tuple[str, str], Series]:
        """Return one database's series, by queue and job."""
        return self._series[database].copy()

    def every(self) -> list[Series]:
        """Return all series that exist at this moment."""
        return [series for database in self._series.copy() for series in self.of_database(database).values()]

    def add(self, other: Tally) -> None:
        """Add the counts of another tally."""
        for series in other.every():
            self.series(*series.labels.values()).add(series)


class Meter:
    """All metric counters of an application. In a forked child, the counters restart at zero."""

    def __init__(self) -> None:
        self._lock = ProcessLock()
        self._forget()

    def begin(self) -> Tally:
        """Create the counters for a starting worker."""
        with self._lock:
            self._after_fork()
            self._live.append(tally := Tally())
        return tally

    def end(self, tally: Tally) -> None:
        """Merge a stopped worker's counts into the totals."""
        with self._lock:
            if tally in self._live:
                self._live.remove(tally)
                self._own.add(tally)

    def enqueued(self, queue: str, job: str, created: int, duplicates: int) -> None:
        """Count new jobs and duplicates. Thread-safe."""
        with self._lock:
            self._after_fork()
            series = self._own.series(queue, job)
            series.enqueued += created
            series.duplicates += duplicates

    def outage(self, database: str) -> None:
        """Count the start of a database outage. Thread-safe."""
        with self._lock:
            self._outages[database] += 1

    def totals(self) -> tuple[int, int, dict[str, int]]:
        """Return how many records were claimed, lost, and settled by outcome."""
        with self._lock:
            every = self._every()
        settled = sum((series.settled for series in every), Counter[str]())
        return sum(series.claimed for series in every), sum(series.lost for series in every), dict(settled)

    def read(self) -> dict[str, Metric]:
        """Return the metrics by name."""
        with self._lock:
            every = self._every()
            outages = dict(self._outages)
        pair = ("queue", "job_name")

        def counter(name: str, help: str, value: Callable[[Series], int]) -> Metric:
            return metric(name, "counter", help, pair, ((series.labels, value(series)) for series in every))

        def counters(name: str, help: str, label: str, values: Callable[[Series], Counter[str]]) -> Metric:
            samples = (
                (series.labels | {label: value}, count) for series in every for value, count in values(series).items()
            )
            return metric(name, "counter", help, (*pair, label), samples)

        def histogram(name: str, help: str, value: Callable[[Series], Histogram]) -> Metric:
            samples = tuple(value(series).sample(series.labels) for series in every if series.claimed)
            return Metric(name, "histogram", help, pair, samples)

        metrics = [
            counter("rowlock_enqueued", "Jobs written", lambda s: s.enqueued),
            counter("rowlock_duplicates", "Enqueues skipped because a job has the same key", lambda s: s.duplicates),
            counter("rowlock_claimed", "Attempts started", lambda s: s.claimed),
            counters("rowlock_settled", "Attempts whose outcome was saved", "outcome", lambda s: s.settled),
            counter("rowlock_failed_attempts", "Attempts that failed", lambda s: s.failed),
            counter("rowlock_lost", "Attempts that lost their lease or lock", lambda s: s.lost),
            counter("rowlock_rescued", "Jobs taken over from workers that are gone", lambda s: s.rescued),
            counters("rowlock_blocked", "Jobs blocked", "category", lambda s: s.blocked),
            metric(
                "rowlock_outages",
                "counter",
                "Database outages",
                ("database",),
                (({"database": name}, count) for name, count in outages.items()),
            ),
            histogram("rowlock_queue_latency_seconds", "Time that a due job waited for its claim", lambda s: s.latency),
            histogram("rowlock_handler_seconds", "Handler run time", lambda s: s.seconds),
        ]
        return {metric.name: metric for metric in metrics}

    def _every(self) -> list[Series]:
        self._after_fork()
        together = Tally()
        for tally in (self._own, *self._live):
            together.add(tally)
        return together.every()

    def _after_fork(self) -> None:
        if self._pid != os.getpid():
            self._forget()

    def _forget(self) -> None:
        self._pid = os.getpid()
        self._own = Tally()
        """Enqueues, and the counts of workers that have stopped."""
        self._live: list[Tally] = []
        self._outages: Counter[str] = Counter()


def gauge(name: str, help: str, label: str, values: Mapping[str, float]) -> Metric:
    """Create a gauge with one label. `values` maps each label value to its reading."""
    return metric(name, "gauge", help, (label,), (({label: each}, value) for each, value in values.items()))


def metric(
    name: str,
    kind: Literal["counter", "gauge"],
    help: str,
    labels: tuple[str, ...],
    values: Iterable[tuple[Mapping[str, str], float]],
) -> Metric:
    """Create a metric from (labels, value) pairs."""
    return Metric(name, kind, help, labels, tuple(Sample(each, value) for each, value in values))
