"""Wakes the workers of this process after an enqueue, and callers that wait for a result after a settlement.

Both also poll. So a lost wake-up only costs time, and one too many is harmless.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from rowlock.model.enqueue_options import Enqueued, EnqueueRequest


class Wakeups:
    """The wake-ups within this process, for one database."""

    def __init__(self) -> None:
        self.workers: list[Callable[[Collection[str]], object]] = []
        """Called with the names of queues, on any thread. They must return at once."""
        self.awaited: dict[Any, list[Callable[[], object]]] = {}
        """What to call when a worker of this process has settled a record, by its id."""

    def enqueued(self, requests: Sequence[EnqueueRequest], results: Sequence[Enqueued]) -> None:
        """Wake the workers of queues with new jobs. If these aren't committed yet, the next polls find them."""
        if not self.workers:
            return
        queues = {
            request.queue
            for request, each in zip(requests, results, strict=True)
            if each.created and request.run_at is None and not request.delay_ms
        }
        if queues:
            for wake in tuple(self.workers):
                wake(queues)

    def settled(self, record: Any) -> None:
        """Wake callers that wait for this record."""
        for wake in tuple(self.awaited.get(record, ())):
            wake()

    @contextmanager
    def awaiting(self, record: int) -> Generator[asyncio.Event]:
        """Give an event that is set when a worker of this process has settled the record."""
        loop, event = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(event.set)

        self.awaited.setdefault(record, []).append(wake)
        try:
            yield event
        finally:
            self.awaited[record].remove(wake)
            if not self.awaited[record]:
                del self.awaited[record]
