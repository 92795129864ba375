"""Store the counts and durations of attempts, for the dashboard's charts."""

from datetime import timedelta

from rowlock.store.clock import monotonic
from rowlock.store.connections.database import Database
from rowlock.store.history import Counters, add_counters
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.metrics import Series, Tally
from rowlock.worker.monitoring.outage import ServiceHealth

PAUSE_S = 60.0
_NONE = Counters()


class HistoryWriter(Service):
    """A service that writes attempt counts once a minute, if they have changed."""

    def __init__(self, db: Database, health: ServiceHealth, tally: Tally) -> None:
        super().__init__(db, health)
        self._tally = tally
        self._written: dict[tuple[str, str], Counters] = {}
        self._written_at = monotonic()
        self._failing: set[str] = set()
        """The jobs and subscriptions that had failures in the last write."""

    def has_begun_to_fail(self, subscription: str) -> bool:
        """Return whether a subscription has failures to write, and had none in the last write."""
        names = subscription, subscription
        series = self._tally.of_database(self.db.name).get(names)
        has_new_failures = series is not None and series.failed > self._written.get(names, _NONE).failed
        return has_new_failures and subscription not in self._failing

    async def work(self) -> float:
        """Add the attempts that started or finished since the last write."""
        now = {names: _counters(series) for names, series in self._tally.of_database(self.db.name).items()}
        before, self._written = self._written, now  # update first, so that a failed write can't count attempts twice
        since, self._written_at = self._written_at, monotonic()
        new = {names: now[names].minus(old) for names in now if now[names] != (old := before.get(names, _NONE))}
        self._failing = {job for (_, job), counters in new.items() if counters.failed}
        if new:
            # Add them to the minute in which most of them happened, which is the one at the middle of the pause.
            await self.query(self.db.arun(add_counters, new, age=timedelta(seconds=(self._written_at - since) / 2)))
        return PAUSE_S


def _counters(series: Series) -> Counters:
    return Counters(
        succeeded=series.succeeded,
        failed=series.failed,
        runs=sum(series.seconds.counts),
        run_us=round(series.seconds.sum * 1e6),
        claims=series.claimed,
        wait_ms=round(series.latency.sum * 1e3),
        run_bins=tuple(series.seconds.bins),
        wait_bins=tuple(series.latency.bins),
    )
