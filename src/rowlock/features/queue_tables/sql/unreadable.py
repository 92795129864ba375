"""Find a subscription's rows that its handler can't take, for `app.status()`."""

from contextlib import nullcontext
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.queue_tables.sql import candidates
from rowlock.features.queue_tables.sql.candidates import Unreadable, by_ids, read_ids
from rowlock.features.queue_tables.sql.table_queue import TableQueue, Timing
from rowlock.model.helpers.batched import batched
from rowlock.model.helpers.validation import short_repr
from rowlock.store.row_format import MAX_CHECKED
from rowlock.store.sql_context import SqlContext, savepoint


def find_unreadable(subscription: Subscription[Any], conn: Connection, db: SqlContext, max_rows: int) -> list[str]:
    """Return the ids of the unreadable rows among the first `max_rows` unfinished ones, formatted for a message."""
    queue = TableQueue(db, subscription, Timing(0, 0))
    unreadable = list[str]()
    try:
        with savepoint(conn, db) if db.in_transaction(conn) else nullcontext():
            ids = read_ids(conn, queue, sa.select(queue.id).where(*queue.open).order_by(queue.id).limit(max_rows))
            unreadable += sorted(map(short_repr, queue.unreadable_ids))
            for page in batched(ids, MAX_CHECKED):
                rows = candidates.read(
                    conn, queue, sa.select(*queue.columns).where(by_ids(db, queue, page)).order_by(queue.id)
                )
                unreadable += [short_repr(row.rl_id) for row in rows if not _is_readable(conn, queue, row)]
    except DBAPIError as error:  # the diagnosis reports a table that can't be read
        if error.connection_invalidated:
            raise
    return unreadable


def _is_readable(conn: Connection, queue: TableQueue, row: Any) -> bool:
    if isinstance(row, Unreadable):
        return False
    try:
        queue.subscription._definition.read_payload(queue.payload_of(conn, row))
    except Exception:  # noqa: BLE001 - this runs the user's column types and validators
        return False
    return True
