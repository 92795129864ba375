"""The parts of a worker that all schemas of one database share."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence

from rowlock.store.database import Database
from rowlock.store.sessions.handler_pool import Handlers
from rowlock.store.tenant_database import TenantDatabase
from rowlock.worker.application import AppView
from rowlock.worker.background_service import Service
from rowlock.worker.claim.slot_pool import SlotPool
from rowlock.worker.handler_processes.pool import ProcessPool
from rowlock.worker.maintenance.listener import Wake
from rowlock.worker.maintenance.rescuer import Rescuer
from rowlock.worker.maintenance.tenant_poller import GROUP_SIZE, TenantPoller
from rowlock.worker.monitoring.outage import ServiceHealth
from rowlock.worker.query_limiter import Preparation, QueryLimiter, QueryLimits
from rowlock.worker.registry import JobRegistry
from rowlock.worker.resources import WorkerResources

IDLE_BUDGET = 3
"""With more tenant schemas than this, a service that keeps having work in an idle one runs less often."""
REST_S, MIN_REST_S = 3.0, 60.0
"""A resting service runs anyway after `REST_S` for each schema, so the cost is the same for any number of them."""


class SchemaGroup:
    """The slots, handler connections, handler processes, polls and listener of a database and its tenant schemas.

    `tenants` maps each tenant schema's name to a function that retries its startup, or to None if it is ready.
    """

    def __init__(
        self,
        app: AppView,
        resources: WorkerResources,
        registry: JobRegistry,
        queues: Mapping[str, int],
        tenants: Mapping[str, Preparation | None],
        handlers: Callable[[Database, int], Handlers],
    ) -> None:
        self._db = db = registry.db
        self._create_handlers = handlers
        self._handlers = handlers(db, db.for_handlers)
        self._poll_s = app.settings.job.poll_ms / 1000
        modules = sorted({job._site.module for job in registry.jobs if job.executor == "process"})
        self.processes = ProcessPool(resources, [*app._imports, *modules]) if modules and app._imports else None
        self.pools = {queue: SlotPool(size) for queue, size in queues.items() if tenants}
        if registry.command is not None and len(queues) > 1:  # a host has one pool for all of its queues
            self.pools = dict.fromkeys(queues, SlotPool(max(queues.values())))
        limits = {urgent: QueryLimits() for urgent in (False, True)}
        idle_factor = max(1, len(tenants) / IDLE_BUDGET)
        self.limiters = {name: QueryLimiter(limits, prepare, idle_factor) for name, prepare in tenants.items()}
        if tenants:
            self.limiters[db.name] = QueryLimiter(limits)
        self.wakes: dict[Database, Wake] = {}
        """The callback that the listener calls after an enqueue, for each schema."""
        members = [app.databases[name] for name in tenants]
        self.schemas = [each.tenant for each in members if each.tenant and each.main is db]
        """The tenant schemas that share the main schema's connections. In the test kit, each has its own."""
        self.rest_s = max(MIN_REST_S, REST_S * len(tenants))
        self.pollers: list[TenantPoller] = []

    def handlers(self, db: Database) -> Handlers:
        """Return the connections for the transactional handlers of a schema."""
        if isinstance(db, TenantDatabase):
            return self._handlers.shared_with(db)
        if db is self._db:
            return self._handlers
        return self._create_handlers(db, db.for_handlers)  # in the test kit, a schema can be a separate database

    def poller(self, db: Database, health: ServiceHealth, services: Sequence[Service]) -> TenantPoller:
        """Let the services of a tenant schema rest, and return the service that finds work for them."""
        poller = TenantPoller(db, health, services, poll_s=self._poll_s)
        limiter = self.limiters[db.name]
        limiter.on_activity.append(poller.note_activity)
        # Only the first group runs its first rounds at once. Those of all schemas would keep a core busy for long.
        is_first = len(self.pollers) < GROUP_SIZE
        for service in (*poller.probes, poller):
            service.let_rest(self.rest_s, self._poll_s)
            service.start_after(0.0 if is_first else self.rest_s * random.uniform(0.1, 1))  # noqa: S311 - jitter
        if limiter.is_failing:
            poller.set_apart()
            poller.start_after(0.0)
        self.pollers.append(poller)
        return poller

    def report_dead(self, workers: Sequence[str]) -> None:
        """Make the tenant schemas end the leases of these dead workers, once a poll finds a running job there."""
        for service in (service for poller in self.pollers for service in poller.probes):
            if isinstance(service, Rescuer):
                service.dead_workers += workers
