"""The view that a dialect has of its database."""

from contextlib import AbstractContextManager
from typing import Any, Protocol

from sqlalchemy.engine import URL, Connection

from rowlock.store.clock import Clock
from rowlock.store.wakeups import NotifyThrottle


class DialectContext(Protocol):
    """The part of `SqlContext` that a dialect needs."""

    url: URL
    schema: str | None
    clock: Clock
    wait_ms: int
    pooler: bool
    notify_throttle: NotifyThrottle

    @property
    def has_notifications(self) -> bool:
        """Whether wake-ups between processes are enabled."""
        ...

    @property
    def has_tenants(self) -> bool:
        """Whether tenant schemas use this database's connections."""
        ...

    def note_pooler(self, *, detected: bool) -> None:
        """Record whether a new connection turned out to go through a pooler."""
        ...

    def now_params(self) -> dict[str, Any]:
        """Return the bind parameter for the current time, or `{}` if the database's clock is used."""
        ...

    def transaction(self, conn: Connection, *, scripted: bool = False) -> AbstractContextManager[None]:
        """Make several statements one transaction."""
        ...

    def in_transaction(self, conn: Connection) -> bool:
        """Return whether `transaction` is open."""
        ...
