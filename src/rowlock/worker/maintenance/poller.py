"""Poll for all queues and services of a schema with one statement, so that an unused feature costs none of its own."""

from __future__ import annotations

from collections.abc import Sequence

from rowlock.store.database import Database
from rowlock.store.lease_clock import monotonic
from rowlock.store.probes import seconds_until_work
from rowlock.worker.background_service import Service
from rowlock.worker.monitoring.error_log import describe_error, log
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, ServiceHealth

RETRY_S = 10.0
"""The pause after a failure, during which each service polls for itself."""


class Poller(Service):
    """A service that sends the probes of the `services` whose pause is about to end.

    A service without work skips its round, and one with work is woken. Services keep their own timers. So if the
    statement fails or hangs, for example on one feature's locked table, each of them polls for itself.
    """

    def __init__(self, db: Database, health: ServiceHealth, services: Sequence[Service], *, poll_s: float) -> None:
        super().__init__(db, health)
        self._services = services
        self._poll_s = poll_s

    async def work(self) -> float:
        """Poll for the services that would otherwise do so before the next round."""
        polled_at = monotonic()
        asking = [
            (service, pause, probe)
            for service in self._services
            if (pause := service.pause_to_extend(self._poll_s)) and (probe := service.probe()) is not None
        ]
        waits = [float("inf")] * len(asking)
        if any(probe.queries for _, _, probe in asking):
            try:
                waits = await self.query(self.db.aread(seconds_until_work, [probe for _, _, probe in asking]))
            except DATABASE_FAILURES as error:  # if this is an outage, the services report it
                log.debug("database %r: the shared poll failed (%s)", self.db.name, describe_error(error))
                return max(RETRY_S, self._poll_s)
        for (service, pause, _), wait_s in zip(asking, waits, strict=True):
            service.probed(pause, wait_s, polled_at)
        # Count from the start of this round. Services count from the end of theirs, so one that polls for itself at the
        # same time falls out of step. Otherwise its pause would always end before its probe returns.
        return max(self._poll_s / 2, polled_at + self._poll_s - monotonic())
