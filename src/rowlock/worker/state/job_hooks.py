"""The callbacks that a worker's jobs in one database share, and the buffer of their attachments.

Attachments are buffered so that handlers never wait for the write.
"""

import threading
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from rowlock.model.attempts.attachments import Attachment
from rowlock.store.attachments import save_if_current
from rowlock.store.clock import monotonic
from rowlock.store.connections.database import Database
from rowlock.store.connections.handler_pool import HandlerPool
from rowlock.store.feature import Attached
from rowlock.store.types.claims import Claimed

PACE_S = 0.95
"""The minimum interval between writes.

The buffer is checked once a second, so a full second could skip every other check.
"""


class AttachmentBuffer:
    """The latest unwritten attachment of each attempt and feature. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[tuple[str, str], Attached] = {}
        """The unwritten attachments, keyed by claim token and feature name."""
        self._written_at = float("-inf")
        self._is_writing = False

    def add(self, id: int, token: str, attachment: Attachment) -> None:
        """Buffer an attachment. It replaces the attempt's previous one for the same feature. None withdraws that."""
        with self._lock:
            if attachment.value is None:
                self._waiting.pop((token, attachment.feature), None)
            else:
                self._waiting[token, attachment.feature] = Attached(id, token, attachment)

    @property
    def due(self) -> bool:
        """Whether there is something to write, and the last write was a second ago."""
        if self._is_writing:  # of two writes at once, the older could commit last
            return False
        return bool(self._waiting) and monotonic() - self._written_at >= PACE_S

    async def write(self, db: Database) -> None:
        """Write the buffer. If that fails, keep the attachments that have not been replaced meanwhile."""
        with self._lock:
            taken = self._waiting
            self._waiting = {}
        if not taken:
            return
        self._is_writing = True
        self._written_at = monotonic()
        try:
            await db.arun(save_if_current, list(taken.values()))
        except BaseException:
            with self._lock:
                self._waiting = taken | self._waiting
            raise
        finally:
            self._is_writing = False


class Query(Protocol):
    """The `Service.query` of the service that calls a hook."""

    async def __call__[T](self, statement: Coroutine[Any, Any, T]) -> T:
        """Await a query with that service's timeout."""
        ...


FollowUpHook = Callable[[Query, Sequence[int]], Awaitable[Collection[int]]]


@dataclass(frozen=True, slots=True)
class JobHooks:
    """The callbacks and services that slots and attempts use for jobs."""

    attachments: AttachmentBuffer | None = None
    """Collects the attachments of running attempts. With None, they are dropped."""
    after_settlement: list[Callable[[Claimed], None]] = field(default_factory=list[Callable[[Claimed], None]])
    """Callbacks to run on the event loop after each committed settlement. They must be fast and must not raise."""
    on_follow_up: list[FollowUpHook] = field(default_factory=list[FollowUpHook])
    """Callbacks that get the ids of jobs that may have ended, at least once. See `store/jobs/follow_ups.py`.

    Each returns the ids that it needs again, because it has found a row locked.
    """
    on_limit_freed: Callable[[], None] | None = None
    """Called when a job with a lock or a limit is settled. None for a queue table, whose rows have neither."""
    handler_pool: HandlerPool | None = None
    """The connections for the transactions of steps."""
