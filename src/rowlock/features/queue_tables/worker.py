"""Consume one queue table: claim and settle rows, and dead-letter those without attempts left."""

from collections.abc import Awaitable, Callable

from rowlock.features.queue_tables.handler import RowRegistry
from rowlock.features.queue_tables.lock_sessions.claimer import LockClaimer
from rowlock.features.queue_tables.lock_sessions.connections import LockConnections
from rowlock.features.queue_tables.lock_sessions.monitor import Monitored
from rowlock.features.queue_tables.lock_sessions.suspects import Suspects
from rowlock.features.queue_tables.lock_sessions.waiters import RowWaiters
from rowlock.features.queue_tables.model.claim_forms import Lease, RowLock
from rowlock.features.queue_tables.sql.advisory_lock import AdvisoryLockedRows
from rowlock.features.queue_tables.sql.lease import LeasedRows
from rowlock.features.queue_tables.sql.row_lock import RowLockedRows
from rowlock.features.queue_tables.sql.sqlite_advisory_lock import LocalKeys, ProcessLockedRows, TableKeys
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.model.helpers.validation import pluralize
from rowlock.model.messages.log import log
from rowlock.store.driver.round_trip import Throttling
from rowlock.store.protocols import ClaimRequest
from rowlock.store.types.leases import MovedJob
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.background_service import Service
from rowlock.worker.claim.claimers import LeaseClaimer
from rowlock.worker.claim.fetcher import Claimer, Fetcher
from rowlock.worker.claim.handler_connections import HandlerConnections, PooledTransactions
from rowlock.worker.claim.slots import Slots
from rowlock.worker.claim.writer_slot import WriterClaimer
from rowlock.worker.lease_renewer import LeaseRenewalService
from rowlock.worker.monitoring.outage import ServiceHealth
from rowlock.worker.settler import Settler
from rowlock.worker.state.resources import WorkerResources

type FailExhausted = Callable[[int], Awaitable[list[MovedJob]]]
"""A function that dead-letters exhausted rows, up to a given limit, and returns the moved rows."""
MAX_EXHAUSTED_ROWS = 200
"""The max rows that one batch moves to the dead letter."""
MAX_PAUSE_S = 5.0
"""The longest pause between two searches for rows without attempts left."""


class SubscriptionWorker:
    """One subscription in a worker. `health` returns the `ServiceHealth` for a service's name."""

    def __init__(
        self,
        resources: WorkerResources,
        registry: RowRegistry,
        handler_connections: HandlerConnections,
        health: Callable[[str], ServiceHealth],
        keys: LocalKeys,
        *,
        size: int,
        has_tried_heartbeat: Callable[[], bool],
    ) -> None:
        self.held: dict[str, Attempt] = {}
        """The running rows, by token."""
        self.renewal: LeaseRenewalService | None = None
        """The lease renewal service, or None if the table uses locks."""
        self.monitored: Monitored | None = None
        """The locking connections for the session monitor to check. None for leases, and on SQLite."""
        self._resources = resources
        self._registry = registry
        self._handler_connections = handler_connections
        self._health = health
        db = registry.db
        subscription = registry.subscription
        name = registry.subscription.name
        self._claim_health = health(f"claim:{name}")
        self._queue = queue = TableQueue(db, subscription, registry.timing)
        queue.delays.is_burst = lambda: resources.is_burst
        claim = subscription.table.claim
        if isinstance(claim, Lease):
            source = LeasedRows(queue)
            self.slots, claimer, fail_exhausted = self._build_for_any_connection(source, size)
            self.renewal = LeaseRenewalService(
                db, health(f"renewer:{name}"), self.held, registry.timing.lease_ms / 1000, source
            )
        elif db.holds_by_session:
            source = RowLockedRows(queue) if isinstance(claim, RowLock) else AdvisoryLockedRows(queue)
            self.slots, claimer, fail_exhausted = self._build_for_lock_sessions(source, size)
        else:
            self.slots, claimer, fail_exhausted = self._build_for_any_connection(
                ProcessLockedRows(queue, TableKeys(keys, self.held)), size
            )
        self.fetcher = Fetcher(
            self.slots,
            claimer,
            self._claim_health,
            poll_s=registry.timing.poll_ms / 1000,
            has_tried_heartbeat=has_tried_heartbeat,
            can_renew=None if self.renewal is None else self.renewal.is_connected,
            excludes=bool(queue.mutex_keys),
        )
        self.exhausted: ExhaustedRows | None = None
        """The service that dead-letters rows without attempts left. None if attempts are unlimited."""
        if subscription.max_attempts is not None and queue.column("attempt") is not None:
            self.exhausted = ExhaustedRows(resources, registry, health(f"set aside:{name}"), fail_exhausted)

    def _build_for_any_connection(
        self, source: LeasedRows | ProcessLockedRows, size: int
    ) -> tuple[Slots, Claimer, FailExhausted]:
        """Create the slots, claimer and dead-letter function for rows that any connection can settle."""
        db = self._registry.db
        name = self._registry.subscription.name
        settler = Settler(db, self._health(f"settler:{name}"), source, on_written=self._on_written)
        transactions = PooledTransactions(self._handler_connections, source)
        writer = None
        if self._registry.subscription.transactional:
            writer = self._handler_connections.writer_slot(source, None, on_free=self._claim_now)
        slots = Slots(self._resources, self._registry, self.held, settler, transactions, queue=name, size=size)
        claimer = LeaseClaimer(slots, self._claim_health, source, self._new_request)

        async def fail_exhausted(limit: int) -> list[MovedJob]:
            return await self._claim_health.query(db.arun_if_due(source.fail_exhausted, limit))

        return slots, claimer if writer is None else WriterClaimer(slots, claimer, writer), fail_exhausted

    def _claim_now(self) -> None:
        self.fetcher.claim_now()

    def _build_for_lock_sessions(
        self, source: RowLockedRows | AdvisoryLockedRows, size: int
    ) -> tuple[Slots, Claimer, FailExhausted]:
        """Create the slots, claimer and dead-letter function for rows that stay locked by the claiming connection."""
        subscription = self._registry.subscription
        claim_health = self._claim_health
        connections = LockConnections(
            self._registry.db,
            self._resources,
            self._handler_connections,
            claim_health,
            source,
            is_async=subscription._definition.is_async or not subscription.transactional,
            on_written=self._on_written,
        )
        slots = Slots(
            self._resources, self._registry, self.held, connections, connections, queue=subscription.name, size=size
        )
        has_max_attempts = subscription.max_attempts is not None
        suspects = Suspects(slots, connections, source, claim_health, self._new_request, enabled=has_max_attempts)
        waiters = RowWaiters(self._queue) if isinstance(source, RowLockedRows) else None
        self.monitored = Monitored(connections, self.held, waiters)
        claimer = LockClaimer(slots, connections, suspects, source, one_by_one=bool(self._queue.mutex_keys))
        return slots, claimer, claimer.fail_exhausted

    def _on_written(self) -> None:
        self.fetcher.on_capacity()

    def _new_request(self) -> ClaimRequest:
        return self._queue.claim_request(self.held)


class ExhaustedRows(Service):
    """Moves rows without attempts left to the dead letter."""

    throttling = Throttling.CHECK

    def __init__(
        self, resources: WorkerResources, registry: RowRegistry, health: ServiceHealth, fail_exhausted: FailExhausted
    ) -> None:
        super().__init__(registry.db, health)
        self._resources = resources
        self._name = registry.subscription.name
        self._pause_s = min(MAX_PAUSE_S, registry.timing.lease_ms / 4000)
        self._fail_exhausted = fail_exhausted

    async def work(self) -> float:
        """Process one batch. Return 0 if more rows may remain."""
        moved = await self._fail_exhausted(MAX_EXHAUSTED_ROWS)
        self.health.record_success()
        if moved:
            log.warning("%s: gave up on %s with no attempts left", self._name, pluralize(len(moved), "row"))
            self._resources.events.emit_moved(moved, self.db.name, self._resources.tally, is_row=True)
        return self._pause_s if len(moved) < MAX_EXHAUSTED_ROWS else 0.0
