"""A frozen clock that the test advances."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TypedDict

from rowlock.errors import ArgumentError
from rowlock.model.helpers.durations import Duration
from rowlock.model.helpers.validation import check_span

MAX_STEP = timedelta(days=36_525)
"""The maximum that one call can advance the clock: 100 years."""


class Parts(TypedDict, total=False):
    """The arguments of a `timedelta`."""

    weeks: float
    days: float
    hours: float
    minutes: float
    seconds: float
    milliseconds: float
    microseconds: float


class FrozenClock:
    """A clock that is frozen at `now`, an aware datetime, until it is moved. The default is the real time.

    If `now` is a function, the clock follows it, and is ahead of it by as much as it has been moved.
    """

    def __init__(self, now: datetime | Callable[[], datetime] | None = None) -> None:
        start = datetime.now(UTC) if now is None else now
        self._read_base_time = start if callable(start) else lambda: start
        self._ahead = timedelta(0)

    def now(self) -> datetime:
        """Return the time in UTC. Raises `ArgumentError` if `now` isn't an aware datetime, or doesn't return one."""
        return self.base_time() + self._ahead

    def base_time(self) -> datetime:
        """Return the time that the clock would show if it had never been moved."""
        return _check_aware(self._read_base_time())

    def set(self, moment: datetime) -> None:
        """Move the clock forward to `moment`, unless it has passed that time."""
        self._ahead += max(moment - self.now(), timedelta(0))

    def time_after(self, delta: Duration | None, parts: Parts) -> datetime:
        """Return the time after a step. Raises `ArgumentError` if it is negative or too long."""
        if (delta is None) == (not parts):
            raise ArgumentError(
                "advance() needs a duration. Pass a timedelta, a number of seconds, or the arguments of a timedelta, "
                "as in advance(hours=2)."
            )
        try:
            step = check_span(
                timedelta(**parts) if delta is None else delta,
                what="The duration passed to advance()",
                low=timedelta(0),
                high=MAX_STEP,
                error_class=ArgumentError,
            )
        except ArgumentError:
            raise
        except TypeError as error:
            raise ArgumentError(
                f"advance() takes the arguments of timedelta, such as hours=2 or minutes=5: {error}"
            ) from None
        except OverflowError:
            raise ArgumentError(
                f"advance() can move the clock by at most {MAX_STEP.days} days. Pass a smaller step."
            ) from None
        try:
            return self.now() + step
        except OverflowError:
            raise ArgumentError(
                f"The clock can't advance by {step} from {self.now()}, because that is past the year 9999. Pass a "
                "smaller step."
            ) from None


def _check_aware(now: object) -> datetime:
    if not isinstance(now, datetime):
        raise ArgumentError(f"`now` must be an aware datetime or return one, not {type(now).__name__}.")
    if now.utcoffset() is None:
        raise ArgumentError(
            f"now={now!r} has no time zone. Pass an aware datetime, for example datetime(2027, 1, 1, tzinfo=UTC)."
        )
    return now.astimezone(UTC)
