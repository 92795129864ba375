"""Fixed intervals."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from rowlock.model.helpers.durations import MILLISECOND, Duration, whole_ms
from rowlock.model.helpers.validation import check_span, pluralize

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_END = datetime.max.replace(tzinfo=UTC)
_UNITS = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}


class Every:
    """A schedule with a fixed interval.

    Intervals are counted from the schedule's `start_at`, or else from 1970-01-01 00:00 UTC. So all workers agree on the
    times, and a restart doesn't move them. After downtime, only the latest missed run is enqueued, unless `catch_up`
    says otherwise.

    Examples:
        ```python
        @app.job(schedule=Every("10m"))
        def refresh_prices() -> None:
            download_prices()
        ```

    Args:
        interval: 1 second to 366 days: seconds, a timedelta or a string such as "5m".

    Raises:
        DeclarationError: The interval has a wrong type or is out of bounds.
    """

    def __init__(self, interval: Duration) -> None:
        span = check_span(interval, what="Every: interval", low=timedelta(seconds=1), high=timedelta(days=366))
        self.interval: timedelta = whole_ms(span) * MILLISECOND
        self._fingerprint: str = f"every {whole_ms(span)} ms"
        """A string that is the same for equal intervals."""
        self._origin = EPOCH

    def __repr__(self) -> str:
        return f"Every({self.interval.total_seconds():.12g})"

    def __str__(self) -> str:
        return self.describe()

    def __eq__(self, other: object) -> bool:
        return self.interval == other.interval if isinstance(other, Every) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.interval)

    def describe(self) -> str:
        """Return an English description, for example "every 10 seconds"."""
        seconds = self.interval.total_seconds()
        for unit, size in _UNITS.items():
            if seconds % size == 0:
                return f"every {unit if seconds == size else pluralize(int(seconds // size), unit)}"
        return f"every {seconds} seconds"

    def _counted_from(self, origin: datetime) -> Every:
        """Return the interval as a schedule with `start_at=origin` counts it. `origin` is in UTC."""
        every = Every(self.interval)
        every._origin = origin
        return every

    def previous(self, before: datetime) -> datetime:
        """Return the last scheduled time before `before`, which must be aware. The result is in UTC."""
        return self._origin + self._index(before - timedelta.resolution) * self.interval

    def between(self, after: datetime, until: datetime | None = None) -> Iterator[datetime]:
        """Yield the scheduled times after `after` and not after `until`, in order. All are in UTC."""
        for index in range(self._index(after) + 1, self._index(until or _END) + 1):
            yield self._origin + index * self.interval

    def count(self, after: datetime, until: datetime) -> int:
        """Return the number of scheduled times after `after` and not after `until`."""
        return max(0, self._index(until) - self._index(after))

    def _index(self, moment: datetime) -> int:
        return (moment - self._origin) // self.interval
