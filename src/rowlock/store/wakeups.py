"""Wake workers after an enqueue: those of this process directly, and others by a throttled NOTIFY.

Workers also poll, so a missed wake-up only adds latency. A spurious wake-up is harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from time import monotonic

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


GAP_S = 0.01
"""The minimum seconds between notifications. An insert within this gap extends it to `BURST_GAP_S`."""
BURST_GAP_S = 0.1
"""The time between two notifications in a burst."""
THROTTLED_S = BURST_GAP_S + GAP_S
"""For this long after a notification, its process may insert without sending another."""
MAX_QUEUES = 1_000


class NotifyThrottle:
    """A per-queue rate limiter for NOTIFY. It needs no lock, because a race only adds or drops one notification.

    PostgreSQL commits notifying transactions one at a time, on the whole server. A worker that was just woken polls
    again soon, so it also finds the jobs whose notification was left out.
    """

    def __init__(self) -> None:
        self._last: dict[tuple[str, bool], tuple[float, float]] = {}
        """The time of the last notification and the minimum gap after it, by (queue, autocommit)."""

    @contextmanager
    def inserting(self, queues: Iterable[str], *, autocommit: bool) -> Generator[list[str]]:
        """Yield the queues for which the block's insert should send NOTIFY.

        Inserts in `autocommit` are throttled separately. A transaction's NOTIFY is delivered only at its commit, so it
        must not suppress the notifications of jobs that are already committed.
        """
        if len(self._last) > MAX_QUEUES:
            self._last.clear()
        now, allowed = monotonic(), list[str]()
        for queue in queues:
            sent_at, gap_s = self._last.get((queue, autocommit), (now, 0.0))
            if now - sent_at >= gap_s:
                allowed.append(queue)
                sent_at = now
            self._last[queue, autocommit] = (sent_at, BURST_GAP_S)
        yield allowed
        # The gap begins after the insert. Otherwise every insert would notify as soon as commits become slow.
        for queue in allowed:
            self._last[queue, autocommit] = (monotonic(), GAP_S)
