"""The hooks for a feature that claims records from other tables than the job table."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from rowlock.store.connections.database import Database
from rowlock.worker.feature import Feature
lazy from rowlock.worker.background_service import Service
lazy from rowlock.worker.claim.fetcher import Fetcher
lazy from rowlock.worker.claim.handler_connections import HandlerConnections
lazy from rowlock.worker.lease_renewer import RenewalService
lazy from rowlock.worker.monitoring.outage import ServiceHealth
lazy from rowlock.worker.setup.app_view import AppView
lazy from rowlock.worker.state.resources import WorkerResources

# Behind an alias, a field's type isn't imported until somebody reads the annotation.
type _Fetchers = Sequence[Fetcher]
type _Services = Sequence[Service]
type _Renewals = Sequence[RenewalService]


class ConsumerServices(NamedTuple):
    """A consumer's background services. The worker starts and stops them."""

    fetchers: _Fetchers
    maintenance: _Services
    """The services that are cancelled when the shutdown begins."""
    renewal: _Renewals


class Consumer(Protocol):
    """A feature's queues in one database, for one worker."""

    @property
    def slots(self) -> Mapping[str, int]:
        """The configured number of slots, by queue name."""
        ...

    @property
    def connections(self) -> Mapping[str, int]:
        """The number of slots that each need a connection, keyed by the label shown in error messages."""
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
        handler_connections: HandlerConnections,
        health: Callable[[str], ServiceHealth],
        has_tried_heartbeat: Callable[[], bool],
    ) -> ConsumerServices:
        """Create the consumer's services with the given concurrency.

        `health` registers a service in `app.health()`. `has_tried_heartbeat` is for the fetchers.
        """
        ...


class ConsumerFeature(Feature, ABC):
    """A feature that has queues of its own."""

    @abstractmethod
    def consumers(
        self, app: AppView, db: Database, queues: Collection[str] | None, *, largest_lease: bool
    ) -> list[Consumer]:
        """Return this feature's consumers for `db`, without a query. See `Worker` for `queues` and `largest_lease`."""


def consumers_of(
    app: AppView, db: Database, queues: Collection[str] | None, *, largest_lease: bool = False
) -> list[Consumer]:
    """Return all features' consumers for `db`. `queues` narrows them to these names."""
    features = (each for each in app._features if isinstance(each, ConsumerFeature))
    return [each for feature in features for each in feature.consumers(app, db, queues, largest_lease=largest_lease)]
