"""Decide which connections of a database are still good after a failure. A slow server isn't a dead one.

- A timeout gives up its connection, and those that have answered nothing meanwhile. One in a login gives up no other.
- After a connection was lost, the others are pinged before their next use.
- A read-only error gives up all connections, and so does the end of that outage.

Nothing is closed here. The owner of a connection asks before it uses it, and replaces it only then.
"""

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
