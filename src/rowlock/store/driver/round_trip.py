"""Measure the round trip to a server, and throttle a worker's optional requests by it.

A fixed period assumes a fast server. Once a round trip outlasts it, polls and checks crowd out claims, settlements and
renewals. Those three are never throttled.
"""

from enum import IntEnum
from math import inf
from time import monotonic

FAST_S = 0.1
"""Below this round trip, nothing is throttled."""
SLOWEST_S = 1.0
"""Above this round trip, the intervals don't grow any more."""
WINDOW_S = 10.0
"""The renewal thread gets an answer within this time, also if the worker's event loop is blocked."""
READ_ONLY_S = 5.0
"""The least interval on a read-only server. There each request takes a new connection, to find the new primary."""


class Throttling(IntEnum):
    """The least number of round trips between two requests of one kind."""

    NONE = 0
    POLL = 5
    CHECK = 30


class RoundTrip:
    """The time of the fastest answer that a worker has recently got from one server.

    So a slow statement or a wait for a lock doesn't count, and the first fast answer ends the throttling.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self.is_read_only = False
        self._fastest_s = self._window_ends_at = inf

    def note_answer(self, took_s: float) -> None:
        """Record how long a request took."""
        now = monotonic()
        self.seconds = min(self.seconds, took_s)
        self._fastest_s = min(self._fastest_s, took_s)
        if now >= self._window_ends_at:
            self.seconds = self._fastest_s
            self._fastest_s = inf
            self._window_ends_at = inf
        elif self._window_ends_at == inf:  # it begins with an answer, so those that one stall has delayed can't fill it
            self._window_ends_at = now + WINDOW_S

    def throttled_interval(self, throttling: Throttling, period_s: float = 0.0) -> float:
        """Return the seconds between two requests that a fast server gets every `period_s`."""
        if self.is_read_only and throttling:
            period_s = max(period_s, READ_ONLY_S)
        return period_s if self.seconds < FAST_S else max(period_s, throttling * min(self.seconds, SLOWEST_S))
