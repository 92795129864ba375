"""Tells running attempts that somebody asked to cancel their records."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rowlock.store.jobs.cancel_requests import cancel_requested
from rowlock.worker.background_service import Service
from rowlock.worker.lease_renewer import snapshot

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.attempts.attempt import Attempt
    from rowlock.worker.monitoring.outage import ServiceHealth


class Canceller(Service):
    """One for each database of a worker. It reads once a poll, and not at all while nothing is in work.

    It goes on during a shutdown, because the last attempts can still be cancelled then.
    """

    def __init__(self, db: Database, health: ServiceHealth, held: dict[str, Attempt], *, poll_s: float) -> None:
        super().__init__(db, health)
        self._held = held
        self._poll_s = poll_s

    async def work(self) -> float:
        """Ask about all records in work."""
        # Remember attempts, not ids. When the answer comes, the same record may be in work again, and nobody has asked
        # to cancel that attempt.
        attempts = {
            attempt.id: attempt
            for attempt in snapshot(self._held)
            if not (attempt.cancelled or attempt.closed) and attempt.ended is None
        }
        ids, max_batch = list(attempts), self.db.dialect.max_batch
        for start in range(0, len(ids), max_batch):
            for id_ in await self.ask(self.db.aread(cancel_requested, ids[start : start + max_batch])):
                attempts[id_].cancel()
        return self._poll_s
