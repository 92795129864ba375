"""What an attempt needs from the slots that it runs in."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from rowlock.model.settlement import End, Settlement
    from rowlock.store.database import Database
    from rowlock.store.types import SettleResult
    from rowlock.worker.attempts.attempt import Attempt
    from rowlock.worker.attempts.deadlines import DeadlineTimer
    from rowlock.worker.job_hooks import JobHooks
    from rowlock.worker.resources import WorkerResources


class Owner(Protocol):
    """The part of a queue's `Slots` that an attempt uses."""

    @property
    def db(self) -> Database:
        """The database that the record is in."""
        ...

    @property
    def resources(self) -> WorkerResources:
        """The worker's loop, threads, hooks and events."""
        ...

    @property
    def alarm(self) -> DeadlineTimer:
        """The timer of all deadlines."""
        ...

    @property
    def hooks(self) -> JobHooks:
        """What features have registered."""
        ...

    def settlement(self, attempt: Attempt, end: End) -> Settlement:
        """Return what the attempt's end means for its record."""
        ...

    def is_final(self, attempt: Attempt, end: End) -> bool:
        """Return whether the record would be dead after this end."""
        ...

    def end(self, attempt: Attempt, end: End) -> None:
        """Write the outcome to the database. The attempt calls this once, as soon as the outcome is fixed."""
        ...

    def settled(self, attempt: Attempt, settlement: Settlement, verdict: SettleResult) -> None:
        """Take the database's answer to a settlement."""
        ...

    def lost(self, attempt: Attempt) -> None:
        """Give up the record. The attempt has lost it, and another worker may run it now."""
        ...

    def overran(self, attempt: Attempt) -> None:
        """Count a handler that still runs, although its attempt was settled."""
        ...

    def leave(self, attempt: Attempt) -> None:
        """Free the slot. The handler has ended, or will never start."""
        ...
