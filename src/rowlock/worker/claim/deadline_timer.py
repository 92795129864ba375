"""A shared timer for all attempt deadlines of a queue. A timer per attempt cost 10% of a short attempt's time."""

import asyncio
import math
from collections.abc import Mapping

from rowlock.store.clock import monotonic
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.attempts.deadline import CLOSE_S


class DeadlineTimer:
    """A timer that fires at the earliest deadline of the attempts that run. Use it only on the event loop.

    A new attempt can move the timer earlier, but a finished one doesn't reset it. After firing, the timer is set to the
    earliest remaining deadline.
    """

    __slots__ = ("_loop", "_running", "_timer", "at")

    def __init__(self, loop: asyncio.AbstractEventLoop, running: Mapping[str, Attempt]) -> None:
        self._loop = loop
        self._running = running
        self._timer: asyncio.TimerHandle | None = None
        self.at = math.inf
        """The monotonic time at which the timer fires."""

    def set(self, deadline: float) -> None:
        """Make the timer fire no later than `deadline`."""
        if deadline < self.at:
            self.stop()
            self.at = deadline
            self._timer = self._loop.call_later(max(0.0, deadline - monotonic()), self._fire)

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.at = math.inf

    def _fire(self) -> None:
        self.stop()
        due = monotonic() + CLOSE_S
        for attempt in list(self._running.values()):
            if attempt.deadline.check_at <= due:
                attempt.on_deadline()
        self.set(min((each.deadline.check_at for each in self._running.values()), default=math.inf))
