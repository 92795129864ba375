"""The wait between a failed attempt and the next one."""

from dataclasses import dataclass
from datetime import timedelta

from rowlock.errors import DeclarationError
from rowlock.model.helpers.durations import MILLISECOND, Duration, format_duration
from rowlock.model.helpers.validation import check_span

_LONGEST = timedelta(hours=24)
_MICROSECOND = timedelta(microseconds=1)
_JITTER_SHARE = 0.1

# The cap is at most 86,400,000 times the base, so 27 doublings always reach the cap. Limiting the exponent avoids float
# overflow and huge integers.
_ENOUGH_DOUBLINGS = 27


@dataclass(frozen=True, slots=True, init=False)
class Backoff:
    """The wait after a failed or timed-out attempt: `base`, doubled with each attempt, up to `cap`.

    Examples:
        ```python
        # Waits 10 s, 20 s, 40 s, and then 1 minute each time.
        @app.job(max_attempts=10, backoff=Backoff("10s", cap="1m"))
        def send_receipt(order: int) -> None:
            send_mail(f"Thank you for order {order}")
        ```

    Args:
        base: The first wait, 1 ms to 24 h: seconds, a timedelta, or a string such as "5m".
        cap: The longest wait, from `base` to 24 h. If not given, every wait is `base`.

    Raises:
        DeclarationError: A value is out of bounds.
    """

    base: timedelta
    cap: timedelta

    def __init__(self, base: Duration, cap: Duration | None = None) -> None:
        first = check_span(base, what="Backoff: base", low=MILLISECOND, high=_LONGEST)
        limit = check_span(base if cap is None else cap, what="Backoff: cap", low=MILLISECOND, high=_LONGEST)
        if first > limit:
            raise DeclarationError(
                f"Backoff: base must not exceed cap, but base is {format_duration(first)} and cap is "
                f"{format_duration(limit)}."
            )
        object.__setattr__(self, "base", first)
        object.__setattr__(self, "cap", limit)

    def delay(self, attempt: int, jitter: float = 0.0) -> timedelta:
        """Return the wait after the failure of `attempt`, which is 1 for the first. Any integer is safe.

        `jitter` is a random number in 0..1. It shortens the wait by up to 10 %. The result is above 0 and at most
        `cap`.
        """
        doublings = min(max(attempt - 1, 0), _ENOUGH_DOUBLINGS)
        full = min((self.base // _MICROSECOND) << doublings, self.cap // _MICROSECOND)
        sample = min(max(jitter, 0.0), 1.0)
        return timedelta(microseconds=full - int(full * _JITTER_SHARE * sample))

    def _delay_ms(self, attempt: int, jitter: float = 0.0) -> int:
        """Return `delay` in whole milliseconds, at least 1. It is rounded down, so that it never exceeds the cap."""
        return max(self.delay(attempt, jitter) // MILLISECOND, 1)
