"""Wake the workers of this process after an enqueue.

Workers also poll, so a missed wake-up only adds latency. A spurious wake-up is harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from rowlock.model.enqueue_options import Enqueued, EnqueueRequest


class Wakeups:
    """The wake-ups within this process, for one database."""

    def __init__(self) -> None:
        self.workers: list[Callable[[Collection[str]], object]] = []
        """The workers' wake-up callbacks. Each receives queue names, may run on any thread, and must not block."""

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
            self.wake(queues)

    def wake(self, queues: Collection[str]) -> None:
        """Wake the workers of these queues."""
        for wake in tuple(self.workers):
            wake(queues)
