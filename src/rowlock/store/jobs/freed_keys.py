"""Track the jobs cancelled or purged in a caller's open transaction, so that the transaction can reuse their keys.

On MySQL and MariaDB, keys are looked up on another connection. There, such a record is still pending until the caller
commits, and would count as a duplicate.
"""

from __future__ import annotations

from collections.abc import Collection
from weakref import WeakKeyDictionary

from sqlalchemy.engine import Connection

from rowlock.store.dialects.base import fetch
from rowlock.store.driver.borrowed import Borrowed
from rowlock.store.sql_context import SqlContext
from rowlock.store.types import uncached

_ids: WeakKeyDictionary[object, set[int]] = WeakKeyDictionary()


def _scope(conn: Connection) -> object:
    """Return the transaction, or else the driver's connection, whose owner ends transactions without telling us."""
    pooled: object = conn.connection
    return pooled.driver_connection if isinstance(pooled, Borrowed) else conn.get_transaction() or conn


def remember(conn: Connection, db: SqlContext, ids: Collection[int]) -> None:
    """Remember that this connection's transaction cancelled or purged these jobs."""
    if db.dialect.enqueue.checks_keys_on_own_connection and not db.in_transaction(conn):
        _ids.setdefault(_scope(conn), set()).update(ids)


def freed(conn: Connection, db: SqlContext, ids: Collection[int]) -> set[int]:
    """Return the ids that the connection's open transaction has cancelled or purged, and not rolled back."""
    own = _ids.get(_scope(conn), set[int]()).intersection(ids)
    if not own:
        return own
    statement = f"SELECT id FROM rowlock_job WHERE id {db.dialect.in_ids(sorted(own))} AND state <> 'cancelled'"
    return own - {row.id for row in fetch(conn, uncached(statement))}
