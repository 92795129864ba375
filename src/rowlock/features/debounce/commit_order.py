"""Record the order in which callers' transactions commit their debounced calls.

Two transactions can enqueue in one order and commit in the other. The application's rows then have the values of the
last commit, and so must the job. A lock on the key would ensure that, but would make enqueues wait for each other.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.debounce import sql
from rowlock.features.debounce.call import CallStatus
from rowlock.store.driver import connection_events
from rowlock.store.qualify import qualifying_tables
from rowlock.store.sql_context import SqlContext

MAX_MARKERS = 10_000
"""Max markers per commit. This bounds memory if commits bypass SQLAlchemy, so that markers are never flushed."""

_markers: WeakKeyDictionary[Connection, dict[SqlContext, deque[dict[str, Any]]]] = WeakKeyDictionary()


def mark_at_commit(conn: Connection, db: SqlContext, calls: Sequence[Mapping[str, Any]]) -> None:
    """Append a marker for each of these rows just before SQLAlchemy commits the connection's transaction."""
    if conn not in _markers:
        _markers[conn] = {}
        connection_events.listen(conn, "commit", _before_commit)
        connection_events.listen(conn, "rollback", _forget)
    marker = {"status": CallStatus.COMMIT.value, "request": None, "job_id": None}
    _markers[conn].setdefault(db, deque(maxlen=MAX_MARKERS)).extend({**call, **marker} for call in calls)


def _forget(conn: Connection) -> None:
    _markers[conn] = {}


def _before_commit(conn: Connection) -> None:
    markers = _markers[conn]
    _forget(conn)
    for db, rows in markers.items():
        try:
            _append(conn, db, list(rows))
        except DBAPIError as error:
            if not db.dialect.errors.is_failed_transaction(error):
                raise


def _append(conn: Connection, db: SqlContext, rows: Sequence[Mapping[str, Any]]) -> None:
    # The session may have switched its schema or role since the enqueue, and that must not fail the caller's commit.
    # Without their markers, the calls keep the order of their enqueues.
    conn.exec_driver_sql("SAVEPOINT rowlock_markers")
    try:
        with qualifying_tables(conn, db):
            sql.append(conn, rows)
    except DBAPIError as error:
        if error.connection_invalidated or db.dialect.errors.is_conflict(error):
            raise  # the transaction is lost
        conn.exec_driver_sql("ROLLBACK TO SAVEPOINT rowlock_markers")
