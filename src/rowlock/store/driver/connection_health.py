"""Tell a slow server from a dead one: throttle optional requests by the round trip, and give up bad connections.

- A timeout gives up its connection, and those that have answered nothing meanwhile. One in a login gives up no other.
- After a connection was lost, the others are pinged before their next use.
- A read-only error gives up all connections, and so does the end of that outage.

Nothing is closed here. The owner of a connection asks before it uses it, and replaces it only then.

A fixed period assumes a fast server. Once a round trip outlasts it, polls and checks crowd out claims, settlements and
renewals. Those three are never throttled.
"""

from enum import IntEnum
from math import inf
from time import monotonic

STARVED_S = 10.0
"""How long a worker does without its spare connections, after the server has refused one that it needs."""


class ConnectionHealth:
    """The failures that one process has seen on a database's connections. All times are of `time.monotonic`."""

    def __init__(self) -> None:
        self.lost_at = self._silent_from = self._replaced_at = self._starved_at = -inf
        self._was_read_only = False

    def is_usable(self, opened_at: float, answered_at: float) -> bool:
        """Return whether a connection may be used again."""
        return opened_at >= self._replaced_at and answered_at >= self._silent_from

    def note_silence(self, sent_at: float) -> None:
        """Record that a request got no answer."""
        # Answers from the first half of the wait prove nothing. They may have been on their way already.
        self._silent_from = max(self._silent_from, (sent_at + monotonic()) / 2)

    def note_loss(self) -> None:
        """Record that a connection broke during a statement."""
        self.lost_at = monotonic()

    def note_read_only(self) -> None:
        """Record that the server refused a write. New connections may reach the new primary."""
        self._replaced_at = monotonic()
        self._was_read_only = True

    def note_recovery(self) -> None:
        """Record the end of an outage. Sessions that began on a read-only server can stay read-only forever."""
        if self._was_read_only:
            self._replaced_at = monotonic()
            self._was_read_only = False

    def note_needed_login(self, *, failed: bool) -> None:
        """Record the result of a login for a worker's pool that had no connection."""
        self._starved_at = monotonic() if failed else -inf

    @property
    def is_starved(self) -> bool:
        """Whether the worker must close its spare connections, to make room on a server that may be full."""
        return monotonic() < self._starved_at + STARVED_S


# --- a slow server ----------------------------------------------------------------------------------------------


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
