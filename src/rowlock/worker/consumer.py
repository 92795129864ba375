"""The hooks for a feature that claims records from other tables than the job table."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from rowlock.store.database import Database
from rowlock.worker.application import AppView
from rowlock.worker.background_service import Service
from rowlock.worker.claim.producer import Producer
from rowlock.worker.claim.transaction_slots import TransactionSlots
from rowlock.worker.feature import Feature
from rowlock.worker.lease_renewer import RenewalService
from rowlock.worker.monitoring.outage import ServiceHealth
from rowlock.worker.resources import WorkerResources


class ConsumerServices(NamedTuple):
    """The loops of a consumer. The worker starts and stops them with its own."""

    producers: Sequence[Producer]
    maintenance: Sequence[Service]
    """Cancelled when the shutdown begins."""
    renewal: Sequence[RenewalService]


class Consumer(Protocol):
    """A feature's queues in one database, for one worker."""

    @property
    def slots(self) -> Mapping[str, int]:
        """The configured number of slots, by queue name."""
        ...

    @property
    def connections(self) -> Mapping[str, int]:
        """The number of slots that need a connection each, by a label for messages."""
        ...

    @property
    def short_leases(self) -> Sequence[str]:
        """The names of the queues for which `outlives_lease` is true."""
        ...

    @property
    def warnings(self) -> Sequence[str]:
        """The messages to log at startup."""
        ...

    @property
    def is_exclusive(self) -> bool:
        """Whether only one process at a time can serve these queues."""
        ...

    async def prepare(self) -> None:
        """Check the database before the first claim. Repeated after an outage. Raises `StartRefused`."""
        ...

    def acquire(self) -> None:
        """Lock out other processes if `is_exclusive`. Idempotent. Raises `StartRefused` if another has the lock."""
        ...

    def release(self) -> None:
        """Release the lock of `acquire`, if it is held."""
        ...

    def services(
        self,
        slots: Mapping[str, int],
        resources: WorkerResources,
        transactions: TransactionSlots,
        health: Callable[[str], ServiceHealth],
    ) -> ConsumerServices:
        """Create the loops, with these numbers of slots. `health` adds a service's name to `app.health()`."""
        ...


class ConsumerFeature(Feature, ABC):
    """A feature that has queues of its own."""

    @abstractmethod
    def consumer(self, app: AppView, db: Database, queues: Collection[str] | None, *, largest_lease: bool) -> Consumer:
        """Return its consumer for `db`, without any query. `queues` and `largest_lease` are those of `Worker`."""


def consumers_of(
    app: AppView, db: Database, queues: Collection[str] | None, *, largest_lease: bool = False
) -> list[Consumer]:
    """Return all features' consumers for `db`. `queues` narrows them to these names."""
    features = (each for each in app._features if isinstance(each, ConsumerFeature))
    return [each.consumer(app, db, queues, largest_lease=largest_lease) for each in features]
