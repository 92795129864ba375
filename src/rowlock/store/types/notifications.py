"""Notifications of other processes' enqueues."""

from collections.abc import Collection
from typing import NamedTuple, Protocol


class Notification(NamedTuple):
    """A notification that a queue has a new job."""

    schema: str | None
    queue: str


class Notifications(Protocol):
    """A connection that receives notifications of other processes' enqueues."""

    socket: int | None
    """The file descriptor that becomes readable on a notification. If None, call `poll` periodically."""

    def poll(self) -> Collection[Notification] | None:
        """Return the queues notified since the last call, or None for any queue. This never blocks.

        Raises an exception of the driver if the connection is lost.
        """
        ...

    def close(self) -> None:
        """Close the connection."""
        ...
