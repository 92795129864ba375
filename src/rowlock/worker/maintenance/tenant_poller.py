"""Poll for the resting services of tenant schemas, many schemas with one statement."""

from __future__ import annotations

import math
from collections.abc import Sequence

from rowlock.errors import DatabaseUnavailable
from rowlock.store.database import Database
from rowlock.store.db import with_lock_timeout
from rowlock.store.lease_clock import monotonic
from rowlock.store.probes import seconds_until_work_in
from rowlock.worker.background_service import Service
from rowlock.worker.maintenance.announcer import Announcer
from rowlock.worker.monitoring.error_log import describe_error, log
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, ServiceHealth


class TenantPoller(Service):
    """A service that polls one tenant schema alone: for a while after a job, and while its group can't poll it.

    Otherwise it rests, like the schema's `services`, and the `GroupPoller` polls the schema every `cycle_s`.
    """

    leads_to_claims = True
    max_idle_pause_s = 0.0

    def __init__(
        self, db: Database, health: ServiceHealth, services: Sequence[Service], *, poll_s: float, cycle_s: float
    ) -> None:
        super().__init__(db, health)
        self.probes = {each: probe for each in services if (probe := each.resting_probe()) is not None}
        self._announcer = next(each for each in services if isinstance(each, Announcer))
        self._poll_s = poll_s
        self._cycle_s = cycle_s
        self._polled_at = self._active_at = -math.inf
        self.is_apart = False
        """Whether the group's statement leaves this schema out, until it has answered alone."""

    def set_apart(self) -> None:
        """Poll this schema alone until that succeeds."""
        self.is_apart = True
        self.expect_work(0.0)

    def note_activity(self) -> None:
        """Poll often for a while, because the schema has jobs."""
        self._active_at = monotonic()
        self.expect_work(self._poll_s)
        self._announcer.expect_work(0.0)

    def can_rest(self, interval_s: float) -> bool:
        """Return whether the group polls this schema as often as this service would."""
        return not self.is_apart and monotonic() - self._active_at > self._cycle_s

    async def work(self) -> float:
        """Poll if the schema is apart, or if the time since its last job has doubled."""
        now = monotonic()
        if self.is_apart or now - self._polled_at >= (now - self._active_at) / 2:
            self._polled_at = now
            try:
                await _poll(self, [self])
            except DATABASE_FAILURES:
                self.is_apart = True
                for service in self.probes:  # one locked table must stop only the services that need it
                    service.expect_work(0.0)
                raise
            self.is_apart = False
        return self._poll_s

    def deliver(self, waits: Sequence[float], polled_at: float) -> None:
        """Tell each service the seconds until its next work."""
        for service, wait_s in zip(self.probes, waits, strict=True):
            if wait_s > 0:
                service.skipped_round(polled_at)
            if wait_s < math.inf:
                service.expect_work(wait_s)
                # Other programs read the announcements only where a job or a schedule waits.
                self._announcer.expect_work(0.0)


class GroupPoller(Service):
    """A service that polls a group of tenant schemas with one statement, every `cycle_s`."""

    leads_to_claims = True

    def __init__(self, db: Database, health: ServiceHealth, group: Sequence[TenantPoller], *, cycle_s: float) -> None:
        super().__init__(db, health)
        self._group = group
        self._cycle_s = cycle_s

    async def work(self) -> float:
        """Poll the schemas that aren't apart. If that fails, set them apart, to find the one that is broken."""
        if schemas := [each for each in self._group if not each.is_apart]:
            try:
                await _poll(self, schemas)
            except DATABASE_FAILURES as error:
                log.debug("database %r: the poll of several schemas failed (%s)", self.db.name, describe_error(error))
                is_down = isinstance(error, DatabaseUnavailable) and self.health.outage.is_ongoing
                for each in () if is_down else schemas:
                    each.set_apart()
        return self._cycle_s


async def _poll(sender: Service, schemas: Sequence[TenantPoller]) -> None:
    """Send one statement for these schemas. All schemas of a database have the same services."""
    first, polled_at = schemas[0], monotonic()
    read, probes = with_lock_timeout(seconds_until_work_in), list(first.probes.values())
    found = await sender.query(first.db.aread(read, [each.db for each in schemas], probes))
    for each, waits in zip(schemas, found, strict=True):
        each.deliver(waits, polled_at)
