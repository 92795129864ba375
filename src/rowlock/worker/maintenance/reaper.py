"""End the database sessions that silent workers have left behind, where the server's own limits miss them."""

from rowlock.model.messages.log import log
from rowlock.store.driver.round_trip import Throttling
from rowlock.store.driver_errors import is_outage
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.error_log import describe_error
from rowlock.worker.monitoring.outage import DATABASE_FAILURES

PAUSE_S = 10.0


class Reaper(Service):
    """A service that ends Rowlock's sessions that hold a lock, and have been silent for longer than their limit."""

    throttling = Throttling.CHECK
    _has_warned = False

    async def work(self) -> float:
        """End such sessions, and log each."""
        statement = self.db.dialect.connector.end_silent_sessions or ""
        try:
            for session, _ in await self.query(self.db.arun(lambda conn, _: conn.exec_driver_sql(statement).all())):
                log.warning("database %r: ended the silent session %s, which held locks", self.db.name, session)
        except DATABASE_FAILURES as error:
            if not self._has_warned and not is_outage(self.db, error):  # the other services report an outage
                self._has_warned = True
                log.warning("database %r: can't end silent sessions (%s)", self.db.name, describe_error(error))
        return PAUSE_S
