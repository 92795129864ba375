"""What features have registered for the jobs of one database in one worker."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rowlock.store.types import Claimed
from rowlock.worker.attachments import AttachmentBuffer


@dataclass(frozen=True, slots=True)
class JobHooks:
    """The part of the features that slots and attempts use."""

    attachments: AttachmentBuffer | None = None
    """Collects the attachments of running attempts. With None, they are dropped."""
    after_settlement: list[Callable[[Claimed], None]] = field(default_factory=list[Callable[[Claimed], None]])
    """Called on the event loop after each committed settlement. They must be fast, and must not raise."""
