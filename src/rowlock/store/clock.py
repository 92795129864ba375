"""The clock that statements use: the database's own, or a test's."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from rowlock.store import process_times


@dataclass(frozen=True, slots=True)
class Clock:
    """The clock that statements use. `bound` is None for the database's own clock.

    With a bound clock, each statement gets the time as a parameter. So a test can move the time of claims, leases and
    schedules by moving one clock.
    """

    bound: Callable[[], datetime] | None = None

    def host_now(self) -> datetime:
        """Return the current time in UTC, from the test clock if there is one, otherwise from this host."""
        now = self.bound() if self.bound is not None else datetime.now(UTC)
        process_times.record(now)
        return now


SYSTEM = Clock()
