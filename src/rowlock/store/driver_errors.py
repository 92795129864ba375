"""The database's errors in Rowlock's words. No message has a password or a payload."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from sqlalchemy.engine import URL
from sqlalchemy.exc import (
    DBAPIError,
    InterfaceError,
    InternalError,
    InvalidRequestError,
    OperationalError,
    PendingRollbackError,
)
from sqlalchemy.exc import TimeoutError as PoolTimeout

from rowlock.errors import (
    ConnectionTypeError,
    DatabaseUnavailable,
    LoginRefused,
    NotMigrated,
    RowlockError,
    TransactionConflict,
)
from rowlock.store.types import driver_error, error_number

if TYPE_CHECKING:
    from rowlock.store.db import Db


@contextmanager
def translated(db: Db) -> Generator[None]:
    """Turn a missing table and a database that is not there into Rowlock's errors, and let the rest pass."""
    try:
        yield
    except DBAPIError as error:
        if db.dialect.is_missing_table(error):
            raise not_migrated(db) from error
        if look_at := db.dialect.refusal(db, error):
            raise refused(db, error, look_at) from error
        if is_outage(db, error):
            raise unavailable(db, error) from error
        if _is_refusal(db, error):
            raise refused(db, error) from error
        raise
    except (OSError, PoolTimeout) as error:
        raise unavailable(db, error) from error


def not_migrated(db: Db) -> NotMigrated:
    """Return the error for a database without Rowlock's tables."""
    return NotMigrated(
        f"database {db.name!r} ({where(db)}) doesn't have Rowlock's tables; run `rowlock migrate`, or app.migrate()"
    )


def unavailable(db: Db, error: BaseException) -> DatabaseUnavailable:
    """Return the error for a database that can't be reached. It names only the kind and the number of the cause."""
    if db.dialect.is_read_only(error):
        return DatabaseUnavailable(
            f"database {db.name!r} ({where(db)}) takes no writes ({_cause(error)}): it's a standby, or a server that "
            f"is being replaced; if this lasts, look at the host in its URL"
        )
    return DatabaseUnavailable(
        f"database {db.name!r} ({where(db)}) can't be reached, or broke off ({_cause(error)}); {db.dialect.remedy(db)}"
    )


def refused(
    db: Db, error: BaseException, look_at: str = "the user, the password and the database's name in its URL"
) -> LoginRefused:
    """Return the error for a database that refuses the connection."""
    user = f" as {db.url.username!r}" if db.url.username else ""
    return LoginRefused(
        f"database {db.name!r} ({where(db)}) refuses the connection{user} ({_cause(error)}); look at {look_at}"
    )


def _cause(error: BaseException) -> str:
    original = driver_error(error)
    kind = type(original.__cause__ or original).__name__  # SQLAlchemy's own class may stand between
    number = error_number(error)
    return kind if number is None else f"{kind}, error {number}"


def not_in_order(error: InvalidRequestError, what: str) -> RowlockError:
    """Return the error for a caller's connection on which SQLAlchemy refuses to send anything."""
    if isinstance(error, PendingRollbackError):
        return TransactionConflict(
            f"{what}: the caller's transaction had failed before, so nothing more can be done in it; roll "
            f"back, and run the whole transaction again"
        )
    return ConnectionTypeError(
        f"{what}: the caller's session, or the transaction of its `with` block, has ended already; pass one that "
        f"is open, or none"
    )


def _is_refusal(db: Db, error: DBAPIError) -> bool:
    """Return whether the connection itself failed, not a statement on it, and not for lack of time."""
    if error.statement is not None:
        return False
    return not (db.dialect.is_conflict(error) or db.dialect.is_lock_timeout(error))


def is_outage(db: Db, error: BaseException) -> bool:
    """Return whether the server, the network or the disk failed, so that the same statement may succeed later."""
    if isinstance(error, DatabaseUnavailable | OSError | PoolTimeout):
        return True
    if not isinstance(error, DBAPIError):
        return False
    if error.connection_invalidated:
        return True
    if db.dialect.is_conflict(error) or db.dialect.is_lock_timeout(error):
        return False
    # Drivers disagree about the class of "read-only" and "disk full": asyncpg has none for most of what a server says.
    vague = isinstance(error, InterfaceError | OperationalError | InternalError) or type(error) is DBAPIError
    return vague and not db.dialect.is_statement_fault(error)


def broke_off(db: Db, error: BaseException | None, *, disconnected: bool) -> bool:
    """Return whether the server is to blame for an error of a handler, and not the handler.

    `disconnected` is whether the handler's own connection is gone. The handler may have wrapped the database's error.
    """
    seen: set[int] = set()
    while error is not None and id(error) not in seen:  # `raise error from error` makes a circle
        if isinstance(error, DBAPIError):
            return (disconnected and error.connection_invalidated) or db.dialect.is_failing(error)
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


def where(db: Db) -> str:
    """Return a database's address for a message, with all its hosts, and without user and password."""
    return address(db.url)


def address(url: URL) -> str:
    """Return the same for a URL."""
    others = url.query.get("host", ())
    hosts = [others] if isinstance(others, str) else [*others]
    if url.host:
        hosts.insert(0, f"{url.host}:{url.port}" if url.port else url.host)
    return f"{url.get_backend_name()}://{','.join(hosts)}/{url.database or ''}"
