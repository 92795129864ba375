"""Settle rows that their handlers have written, for example to mark them as done or to delete them.

If a row is no longer open, the handler's change stays, whatever the attempt's outcome is.
"""

from collections.abc import Callable, Sequence
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.util import await_only

from rowlock.features.queue_tables.sql import settle
from rowlock.features.queue_tables.sql.candidates import by_ids, by_ids_where
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.model.attempts.settlement import Settlement
from rowlock.store.connections.database import Database
from rowlock.store.joined_transaction import JOINED, WHOLE
from rowlock.store.sql_context import SqlContext

type FindHeld = Callable[[Connection, SqlContext, Sequence[Settlement]], set[Any]]
"""A function that returns the ids of the rows that are open, and that these attempts still hold."""


def in_handlers_transaction(conn: Connection) -> bool:
    """Return whether the settlement commits together with a transactional handler's writes."""
    return conn.info.get(JOINED) == WHOLE


def open_ids(conn: Connection, db: SqlContext, settlements: Sequence[Settlement], *, queue: TableQueue) -> set[Any]:
    """Return the ids of the rows that are still open, without a lock."""
    ids = [each.id for each in settlements]
    return set(conn.scalars(sa.select(queue.id).where(by_ids_where(db, queue, ids, queue.open))))


def changed_by_handler(
    conn: Connection, db: SqlContext, changed: Sequence[Settlement], find_held: FindHeld
) -> list[Settlement]:
    """Return the settlements whose rows were changed in the handler's own transaction, which is open on `conn`.

    Another connection still sees such a row as it was claimed. If that one sees the change too, another worker may
    have run the row, or the application has cancelled it. The handler's writes must then be rolled back.
    """
    database = cast("Database", db)
    if not changed or not database.has_own_connections:
        return list(changed)
    if conn.dialect.is_async:
        held = await_only(database.aread_concurrently(find_held, changed))
    else:
        held = database.run(find_held, changed)
    return [each for each in changed if each.id in held]


def write(
    conn: Connection, db: SqlContext, queue: TableQueue, settlements: Sequence[Settlement], *, counted: bool
) -> None:
    """Like `settle.write`, for locked rows that may no longer be open."""
    if not settlements:
        return
    still_open = open_ids(conn, db, settlements, queue=queue)
    settle.write(conn, db, queue, [each for each in settlements if each.id in still_open], counted=counted)
    release(conn, db, queue, [each.id for each in settlements if each.id not in still_open])


def release(conn: Connection, db: SqlContext, queue: TableQueue, ids: Sequence[Any]) -> None:
    """Clear the leases of rows that are no longer open. A row that is done gets both `status` and `processed_at`."""
    if not ids:
        return
    if (lease := queue.column("lease")) is not None:
        conn.execute(sa.update(queue.table).where(by_ids(db, queue, ids)).values({lease: None}))
    status = queue.column("status")
    processed_at = queue.column("processed_at")
    statuses = queue.description._definition.status_values
    if status is not None and statuses is not None and processed_at is not None:
        lacks_time = by_ids_where(db, queue, ids, [status == statuses.done, processed_at.is_(None)])
        lacks_status = by_ids_where(db, queue, ids, [status == statuses.running, processed_at.is_not(None)])
        conn.execute(sa.update(queue.table).where(lacks_status).values({status: statuses.done}))
        conn.execute(
            sa.update(queue.table).where(lacks_time).values({processed_at: queue.now_plus_ms(db, processed_at, 0)})
        )
