"""The attribute `autocommit` of `sqlite3`, which SQLAlchemy doesn't look at.

If it is True or False, the driver ignores `isolation_level`. With False, a transaction is always open. With True,
`commit()` and `rollback()` do nothing.
"""

import sqlite3
from collections.abc import Callable
from typing import Any

from sqlalchemy.engine import AdaptedConnection


def is_on(dbapi_connection: Any) -> bool:
    """Return whether a connection has `autocommit=True`."""
    return _call(dbapi_connection, lambda raw: getattr(raw, "autocommit", None) is True)


def unset(dbapi_connection: Any) -> None:
    """Let `isolation_level` control the transactions of one of Rowlock's own connections."""
    _call(dbapi_connection, _unset)


def _unset(raw: Any) -> None:
    if isinstance(getattr(raw, "autocommit", None), bool):
        raw.autocommit = True  # ends the transaction that False keeps open
        raw.autocommit = sqlite3.LEGACY_TRANSACTION_CONTROL


def _call[T](dbapi_connection: Any, function: Callable[[Any], T]) -> T:
    """Call a function with the connection of `sqlite3`, on the thread that it belongs to."""
    if not isinstance(dbapi_connection, AdaptedConnection):
        return function(dbapi_connection)
    # aiosqlite doesn't pass the attribute on, and has no public way to its thread.
    return dbapi_connection.run_async(lambda driver: driver._execute(function, driver._conn))  # noqa: SLF001
