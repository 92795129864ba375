"""The parts of a worker that all schemas of one database share.

Most databases have only their main schema, so their group has one member.
"""

from collections.abc import Callable, Mapping

from rowlock.store.connections.database import Database
from rowlock.store.connections.handler_pool import HandlerPool
from rowlock.store.connections.query_priority import QueryPriority
from rowlock.store.connections.tenant_database import TenantDatabase
from rowlock.worker.claim.slot_pool import SlotPool
from rowlock.worker.handler_processes.pool import ProcessPool
from rowlock.worker.maintenance.listener import Wake
from rowlock.worker.registry import JobRegistry
from rowlock.worker.runtime.query_limiter import Preparation, QueryLimiter, QueryLimits
from rowlock.worker.setup.app_view import AppView
from rowlock.worker.state.resources import WorkerResources


class SchemaGroup:
    """The slots, handler connections, handler processes and query limits of a database and its tenant schemas.

    `tenants` maps each tenant schema's name to a function that retries its startup, or to None if it is ready.
    """

    def __init__(
        self,
        app: AppView,
        resources: WorkerResources,
        registry: JobRegistry,
        queues: Mapping[str, int],
        tenants: Mapping[str, Preparation | None],
        handler_pool: Callable[[Database, int], HandlerPool],
    ) -> None:
        self._db = db = registry.db
        self._create_handler_pool = handler_pool
        self._handler_pool = handler_pool(db, db.for_handlers)
        modules = sorted({job._definition.site.module for job in registry.jobs if job.executor == "process"})
        self.processes = ProcessPool(resources, [*app._imports, *modules]) if modules and app._imports else None
        self.pools = {queue: SlotPool(size) for queue, size in queues.items() if tenants}
        if registry.command is not None and len(queues) > 1:  # a host has one pool for all of its queues
            self.pools = dict.fromkeys(queues, SlotPool(max(queues.values())))
        limits = {priority: QueryLimits() for priority in QueryPriority}
        self.limiters = {name: QueryLimiter(app.databases[name], limits, prepare) for name, prepare in tenants.items()}
        if tenants:
            self.limiters[db.name] = QueryLimiter(db, limits)
        self.wakes: dict[Database, Wake] = {}
        """The callback that the listener calls after an enqueue, for each schema."""
        self.tenants = [app.databases[name] for name in tenants if app.databases[name].main is db]

    def handler_pool(self, db: Database) -> HandlerPool:
        """Return the connections for the transactional handlers of a schema."""
        if isinstance(db, TenantDatabase):
            return self._handler_pool.shared_with(db)
        if db is self._db:
            return self._handler_pool
        return self._create_handler_pool(db, db.for_handlers)  # in the test kit, a schema can be a separate database
