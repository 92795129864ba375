"""Present Django's open driver connection to SQLAlchemy, so that the store's functions can run on it."""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any

import django.db
from sqlalchemy.exc import DBAPIError

from rowlock.django.dialects import Vendor
from rowlock.errors import DatabaseBusy, DatabaseUnavailable, LoginRefused
from rowlock.store.driver.borrowed import Borrowed, Transaction

_TRANSACTION = "rowlock_transaction"


class _Transaction:
    """The transaction of an `atomic()` block, until it ends or rolls back to a savepoint.

    Django has no object for it, and a decorator reuses its `Atomic`. But each of these events replaces the list of
    `on_commit` callbacks.
    """

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._callbacks = wrapper.run_on_commit

    @property
    def is_active(self) -> bool:
        return self._wrapper.in_atomic_block and self._wrapper.run_on_commit is self._callbacks


class BorrowedConnection(Borrowed):
    """Django's connection. Only Django commits, rolls back and closes it."""

    def __init__(self, wrapper: Any, vendor: Vendor) -> None:
        super().__init__(wrapper.connection)
        self._wrapper = wrapper
        self._vendor = vendor

    def cursor(self) -> Any:
        """Return a driver cursor. It bypasses Django's query log, which would record payloads."""
        return self._vendor.cursor(self.driver_connection)

    def owners_transaction(self) -> Transaction | None:
        """Return the transaction of the open `atomic()` block, or None."""
        if not self._wrapper.in_atomic_block:
            return None
        stored = vars(self._wrapper)
        if _TRANSACTION not in stored or not stored[_TRANSACTION].is_active:
            stored[_TRANSACTION] = _Transaction(self._wrapper)
        return stored[_TRANSACTION]

    def invalidate(self, error: BaseException | None = None) -> None:
        """Let Django close a connection whose statement was interrupted. It finds other broken ones by itself."""
        if error is not None and not isinstance(error, self._wrapper.Database.Error):
            if getattr(self._wrapper, "pool", None):  # Django would only return it to the pool
                self.driver_connection.close()
            with suppress(django.db.Error):
                self._wrapper.close()


@contextmanager
def django_errors(wrapper: Any) -> Generator[None]:
    """Treat a failed statement as the ORM does: mark `atomic()` for rollback, and raise one of `django.db`'s errors."""
    try:
        yield
    except DatabaseBusy, DatabaseUnavailable, LoginRefused:  # these leave the caller's transaction usable
        raise
    except Exception as error:
        if wrapper.in_atomic_block and (isinstance(error, DBAPIError) or isinstance(error.__cause__, DBAPIError)):
            wrapper.set_rollback(True)
        if isinstance(error, DBAPIError) and error.orig is not None:
            with wrapper.wrap_database_errors:
                raise error.orig from None
        raise
