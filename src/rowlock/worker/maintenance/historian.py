"""Store the counts of succeeded and failed attempts, for the dashboard's chart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import TYPE_CHECKING

from rowlock.store.history import Place, add
from rowlock.worker.background_service import Service

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.monitoring.metrics import Tally
    from rowlock.worker.monitoring.outage import ServiceHealth

PAUSE_S = 60.0
SUCCEEDED = ("succeeded", "drop")
FAILED = ("failed", "timed_out", "dead", "blocked", "exhausted")


class Historian(Service):
    """A service that writes attempt counts once a minute, if they have changed."""

    def __init__(self, db: Database, health: ServiceHealth, tally: Tally, jobs: Container[str]) -> None:
        super().__init__(db, health)
        self._tally = tally
        self._jobs = jobs
        self._written = (0, 0)
        self._place: Place | None = None

    async def work(self) -> float:
        """Add the attempts that finished since the last write."""
        ended = Counter[str]()
        for series in self._tally.every():
            if series.labels["job_name"] in self._jobs:
                ended.update(series.settled)
        now = sum(ended[each] for each in SUCCEEDED), sum(ended[each] for each in FAILED)
        before, self._written = self._written, now  # update first, so that a failed write can't count attempts twice
        if now != before:
            new = now[0] - before[0], now[1] - before[1]
            self._place = await self.ask(self.db.arun(add, *new, self._place))
        return PAUSE_S
