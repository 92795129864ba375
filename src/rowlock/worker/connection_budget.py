"""Count the connections that a worker needs at once, and check that its pool is large enough."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from rowlock.errors import StartRefused
from rowlock.store.connections.database import RENEWAL_CONNECTIONS, Database
from rowlock.worker.consumer import Consumer, consumers_of
from rowlock.worker.registry import jobs_of, queues_of, slots_of
lazy from rowlock.worker.setup.app_view import AppView

PER_DATABASE = 2
"""Connections per database, so that a claim and a settlement can run concurrently."""
PER_CONSUMED_TABLE = 1


class ConnectionBudget(NamedTuple):
    """The connections that one process needs in one database."""

    held: Mapping[str, int]
    """The number of slots that each need a connection (for a lock or a transaction), by queue."""
    consumed_tables: int

    @property
    def slots(self) -> int:
        """The total number of connections that slots need."""
        return sum(self.held.values())

    @property
    def connections(self) -> int:
        """The required pool size. Lease renewal and the listener use additional connections."""
        return self.slots + PER_CONSUMED_TABLE * self.consumed_tables + PER_DATABASE


def needs_of(app: AppView, queues: Collection[str] | None) -> dict[str, ConnectionBudget]:
    """Return each database's connection budget for a worker of `queues` (None: all). Raises `StartRefused`."""
    served = queues_of(app, queues)
    return {
        name: _budget(app, db, served.get(name, ()), consumers_of(app, db, queues))
        for name, db in app.databases.items()
    }


def _budget(app: AppView, db: Database, queues: Collection[str], consumers: Sequence[Consumer]) -> ConnectionBudget:
    transactional = {job.queue for job in jobs_of(app, db) if job.transactional}
    held = {f"queue {queue!r}": slots_of(app, queue) for queue in sorted(queues) if queue in transactional}
    for consumer in consumers:
        held.update(consumer.connections)
    if not db.dialect.has_server and held:  # one handler writes at a time
        held = {"the handler that writes": 1}
    return ConnectionBudget(held, sum(len(each.slots) for each in consumers))


def refuse_small_pool(db: Database, need: ConnectionBudget) -> None:
    """Raise `StartRefused` if the pool is smaller than the budget. The message shows the calculation."""
    if db.pool is None or db.pool >= need.connections:
        return
    slots = "0 for slots, because leases need none"
    if need.held:
        slots = f"{need.slots} for slots ({', '.join(f'{who}: {n}' for who, n in need.held.items())})"
    theirs = f" + {need.consumed_tables} for subscriptions" if need.consumed_tables else ""
    raise StartRefused(
        f"Database {db.name!r}: pool={db.pool} is too small. A worker needs {slots}{theirs} + {PER_DATABASE} for the "
        f"database = {need.connections} connections. Outside the pool, lease renewal uses {RENEWAL_CONNECTIONS} and "
        f"the listener 1. Set database.{db.name}.pool to at least {need.connections}, or remove it."
    )
