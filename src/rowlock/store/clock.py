"""The clocks: the monotonic one for leases and deadlines, and the one that statements use, the database's or a test's.

The test kit tells a test's jobs from real ones by the times that this process can have given to rows. Those are all
since its start, and those of a clock that was set back.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

# `time.monotonic` stops during system suspend on Linux and macOS, but the database's clock doesn't.
_ID: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

monotonic = time.monotonic if _ID is None else partial(time.clock_gettime, _ID)
"""Return monotonic seconds. Don't compare the result with values of another clock."""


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
        if now < _STARTED_AT:
            _earlier_seconds.add(int(now.timestamp()))
        return now


SYSTEM = Clock()


# --- the times that this process can have given to rows ---------------------------------------------------------


_STARTED_S = monotonic()
_STARTED_AT = datetime.now(UTC)
_earlier_seconds: set[int] = set()
"""The Unix times before the start that a clock has shown. Whole seconds keep the set small."""


def process_age_s() -> float:
    """Return the seconds since this process loaded the store. A frozen clock doesn't change them."""
    return monotonic() - _STARTED_S


def was_set_back_to(at: datetime) -> bool:
    """Return whether a clock of this process was set back to this second."""
    return int(at.timestamp()) in _earlier_seconds
