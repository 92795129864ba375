"""The callbacks and services shared by a worker's jobs in one database."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rowlock.store.types import Claimed
from rowlock.worker.attachments import AttachmentBuffer


@dataclass(frozen=True, slots=True)
class JobHooks:
    """The callbacks and services that slots and attempts use for jobs."""

    attachments: AttachmentBuffer | None = None
    """Collects the attachments of running attempts. With None, they are dropped."""
    after_settlement: list[Callable[[Claimed], None]] = field(default_factory=list[Callable[[Claimed], None]])
    """Callbacks to run on the event loop after each committed settlement. They must be fast and must not raise."""
    on_limit_freed: Callable[[], None] = lambda: None
    """Called when a job with a lock or a limit is settled."""
