"""Share the slots of one queue among the schemas of a database, or those of a host among its queues."""

import asyncio
import math
from collections.abc import Callable, Generator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext

from rowlock.worker.attempts.attempt import Attempt

MAX_CLAIMS = 3
"""Max concurrent claims of one queue. Each needs a connection."""
RESERVATION_S = 0.5
"""The timeout of a slot reservation. A slower claim is probably blocked, so other schemas may then use the slots."""


class SlotShare:
    """A schema's access to the slots of a queue. Without tenant schemas, it gets every free slot."""

    def __init__(self, running: Sized) -> None:
        self.running = running
        """The schema's attempts whose handlers haven't ended."""
        self.hung: set[Attempt] = set()
        """The queue's attempts whose handlers are hung."""

    def reserve(self, limit: int, wake: Callable[[], None], *, is_failing: bool) -> AbstractContextManager[int]:
        """Reserve at most `limit` slots for the claim in the block, and yield their number.

        If this yields 0, the schema is queued for the next free slot. `wake` is then called, and the schema must call
        `reserve` again, or `withdraw`.
        """
        return nullcontext(limit)

    def withdraw(self) -> None:
        """Stop waiting for a slot."""

    def admit(self) -> bool:
        """Return whether a slot is free for a claimed job. This can only be False after a reservation has expired."""
        return True

    def release(self) -> None:
        """Offer a slot that has become free to the other schemas."""


class PooledShare(SlotShare):
    """A schema's access to slots that other schemas use, too."""

    def __init__(self, running: Sized, pool: SlotPool) -> None:
        super().__init__(running)
        self.hung = pool.hung
        self._pool = pool

    def reserve(self, limit: int, wake: Callable[[], None], *, is_failing: bool) -> AbstractContextManager[int]:
        """Reserve slots in the pool. A failing schema gets only one."""
        return self._pool.reserve(self, 1 if is_failing else limit, wake)

    def withdraw(self) -> None:
        """Stop waiting for a slot."""
        self._pool.withdraw(self)

    def admit(self) -> bool:
        """Return whether the pool has a free slot."""
        return self._pool.admit(self)

    def release(self) -> None:
        """Wake the schema that gets the free slot."""
        self._pool.wake_next()


class SlotPool:
    """The slots of one queue, for all schemas. Use it only on the event loop.

    A free slot goes to the waiting schema with the fewest running jobs, and among those to the one that waited longest.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._active: set[SlotShare] = set()
        """The members that may have running jobs. Only these are scanned to count the used slots."""
        self._reserved: dict[SlotShare, int] = {}
        self._waiting: dict[SlotShare, Callable[[], None]] = {}
        self.hung: set[Attempt] = set()
        """The attempts of all members whose handlers are hung."""

    @contextmanager
    def reserve(self, member: SlotShare, limit: int, wake: Callable[[], None]) -> Generator[int]:
        """Reserve slots for one schema. See `SlotShare.reserve`."""
        self._waiting[member] = wake
        if self._next() is not member:
            self.wake_next()
            yield 0
            return
        share = self._reserved[member] = min(limit, math.ceil(self._free() / len(self._waiting)))
        self.withdraw(member)
        timer = asyncio.get_running_loop().call_later(RESERVATION_S, self._release, member)
        try:
            yield share
        finally:
            timer.cancel()
            self._release(member)

    def admit(self, member: SlotShare) -> bool:
        """Return whether a slot is free for a job that `member` has claimed."""
        self._active.add(member)
        return self._running() < self._size

    def withdraw(self, member: SlotShare) -> None:
        """Stop waiting for a slot."""
        self._waiting.pop(member, None)
        self.wake_next()

    def wake_next(self) -> None:
        """Wake the member that gets the next slot, if one is free."""
        if (member := self._next()) is not None:
            self._waiting[member]()

    def _next(self) -> SlotShare | None:
        if not self._waiting or len(self._reserved) >= MAX_CLAIMS or self._free() <= 0:
            return None
        return min(self._waiting, key=lambda member: len(member.running))

    def _release(self, member: SlotShare) -> None:
        self._reserved.pop(member, None)
        self._active = {each for each in self._active if each.running}
        self.wake_next()

    def _free(self) -> int:
        return self._size - self._running() - sum(self._reserved.values())

    def _running(self) -> int:
        return sum(len(member.running) for member in self._active)
