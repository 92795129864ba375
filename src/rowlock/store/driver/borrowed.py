"""Present a driver's open connection to SQLAlchemy, so that the store's functions can run on it."""

from typing import Any, Protocol
from weakref import WeakKeyDictionary

from sqlalchemy.engine import Connection

_INFO: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


class Transaction(Protocol):
    """An object that stands for one transaction or savepoint of a caller."""

    @property
    def is_active(self) -> bool:
        """Whether it has neither committed nor rolled back."""
        ...


class Borrowed:
    """A stand-in for a pooled SQLAlchemy connection. Only the owner of the real one commits and rolls back.

    A subclass adds `cursor()`, and `invalidate(error)`, which SQLAlchemy calls after a disconnect or an interrupt.
    """

    is_valid = is_detached = True

    def __init__(self, raw: Any) -> None:
        self.driver_connection = raw
        self.info: dict[str, Any] = {}

    def lasting_info(self) -> dict[str, Any]:
        """Return what earlier calls have found out about the connection, such as its installation id."""
        try:
            return _INFO.setdefault(self.driver_connection, {})
        except TypeError:  # sqlite3 allows no weak references
            return {}

    def owners_transaction(self) -> Transaction | None:
        """Return the owner's open transaction, or None if it can't be told from the next one, as with a driver."""
        return None

    @property
    def dbapi_connection(self) -> Any:
        """The connection on which SQLAlchemy's dialect reads settings."""
        return self.driver_connection

    def _ignore(self, *_args: object, **_kwargs: object) -> None:
        pass

    commit = rollback = close = _ignore

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver_connection, name)


def transaction_of(conn: Connection) -> Transaction | None:
    """Return the open transaction of a caller's connection, as far as it is known."""
    pooled: object = conn.connection
    return pooled.owners_transaction() if isinstance(pooled, Borrowed) else conn.get_transaction()
