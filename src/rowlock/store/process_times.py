"""The times that this process can have given to rows: all since its start, and those of a clock that was set back.

The test kit tells a test's jobs from real ones by these.
"""

from datetime import UTC, datetime

from rowlock.store.lease_clock import monotonic

_STARTED_S = monotonic()
_STARTED_AT = datetime.now(UTC)
_earlier_seconds: set[int] = set()
"""The Unix times before the start that a clock has shown. Whole seconds keep the set small."""


def age_s() -> float:
    """Return the seconds since this process imported Rowlock. A frozen clock doesn't change them."""
    return monotonic() - _STARTED_S


def record(time: datetime) -> None:
    """Remember a clock's time, if it is before the start."""
    if time < _STARTED_AT:
        _earlier_seconds.add(int(time.timestamp()))


def is_recorded(time: datetime) -> bool:
    """Return whether a clock of this process was set back to this second."""
    return int(time.timestamp()) in _earlier_seconds
