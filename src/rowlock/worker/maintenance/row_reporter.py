"""Report what this worker does with the rows of queue tables. Unlike a job, a row stores no worker and no error."""

from collections.abc import Collection

from rowlock.worker.background_service import Service
from rowlock.worker.maintenance.heartbeat import RETRY_S, HeartbeatWriter
from rowlock.worker.maintenance.history_writer import HistoryWriter
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, ServiceHealth

PAUSE_S = 2.0


class RowReporter(Service):
    """A service that writes the heartbeat and the history early, when they have news about these `subscriptions`.

    It sends no statement while nothing changes.
    """

    first_pause_s = PAUSE_S

    def __init__(
        self, health: ServiceHealth, subscriptions: Collection[str], heartbeat: HeartbeatWriter, history: HistoryWriter
    ) -> None:
        super().__init__(heartbeat.db, health)
        self._subscriptions = subscriptions
        self._heartbeat = heartbeat
        self._history = history

    async def work(self) -> float:
        """Report subscriptions that have begun to fail, and a change in the number of running rows."""
        if any(map(self._history.has_begun_to_fail, self._subscriptions)):
            self._history.wake()
        if self._heartbeat.has_stale_rows():
            try:
                await self.query(self._heartbeat.write())
            except DATABASE_FAILURES:  # the heartbeat and the other services report it
                return RETRY_S
        return PAUSE_S
