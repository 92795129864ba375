"""Wake workers after an enqueue: those of this process directly, and others by a throttled NOTIFY.

Workers also poll, so a missed wake-up only adds latency. A spurious wake-up is harmless.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import NamedTuple, Protocol

from rowlock.model.jobs.enqueue_options import Enqueued, EnqueueRequest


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
"""Inserts that keep coming with shorter pauses than this become a burst."""
BURST = 8
"""How many inserts in quick succession aren't a burst yet. Each of them notifies."""
MAX_LEVEL = 3 * BURST
"""A burst outlasts a short stall, but any pause of 0.16 s ends it."""
BURST_GAP_S = 0.1
"""The time between two notifications in a burst."""
THROTTLED_S = BURST_GAP_S + GAP_S
"""For this long after a notification, its process may insert without sending another."""
MAX_QUEUES = 1_000


@dataclass(slots=True)
class _Traffic:
    """A leaky bucket. Each insert adds one to its level, and each pause of `GAP_S` takes one away."""

    level: float = 0
    others: int = 0
    seen_at: float = -inf
    sent_at: float = -inf


class NotifyThrottle:
    """A per-queue rate limiter for NOTIFY. It needs no lock, because a race only adds or drops one notification.

    PostgreSQL commits notifying transactions one at a time, on the whole server. A worker that was just woken polls
    again soon, so it also finds the jobs whose notification was left out.
    """

    def __init__(self) -> None:
        self._traffic: defaultdict[tuple[str, bool], _Traffic] = defaultdict(_Traffic)
        """By queue, and whether the inserts are in autocommit."""
        self._others = 0
        self._last_id = inf

    def inserted(self, ids: Sequence[int]) -> None:
        """Count the jobs of other processes, by the ids that this one has skipped. They add to a burst.

        A caller that waits in line for its commit looks idle from here, and would otherwise go on notifying.
        """
        if ids:
            self._others += int(max(min(ids) - self._last_id - 1, 0))
            self._last_id = max(ids)

    @contextmanager
    def inserting(self, queues: Iterable[str], *, autocommit: bool) -> Generator[list[str]]:
        """Yield the queues for which the block's insert should send NOTIFY.

        Inserts in `autocommit` are throttled separately. A transaction's NOTIFY is delivered only at its commit, so it
        must not suppress the notifications of jobs that are already committed.
        """
        if len(self._traffic) > MAX_QUEUES:
            self._traffic.clear()
        now = monotonic()
        allowed = list[str]()
        traffic = {queue: self._traffic[queue, autocommit] for queue in queues}
        for queue, each in traffic.items():
            if each.level < BURST or now - each.sent_at >= BURST_GAP_S:
                allowed.append(queue)
                each.sent_at = now
        yield allowed
        # Pauses begin after the insert. Otherwise every insert would notify as soon as commits become slow.
        for queue, each in traffic.items():
            level = min(each.level + 1 + self._others - each.others, MAX_LEVEL)
            each.level = max(level - max(now - each.seen_at, 0) / GAP_S, 1)
            each.seen_at = monotonic()
            each.others = self._others
            if queue in allowed:
                each.sent_at = each.seen_at


# --- receiving other processes' notifications -------------------------------------------------------------------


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
