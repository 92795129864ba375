"""Note the rows whose death the database has refused, so that `app.status()` can report them in any process.

Such a row stays in its queue table, where it looks like a waiting one. Its note is an entry of `rowlock_row_start`,
with the cause in `source`. The note counts while the row is unfinished, and workers renew it with each try.
"""

import re
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.queue_tables.sql import start_log
from rowlock.features.queue_tables.sql.candidates import by_ids_where
from rowlock.features.queue_tables.sql.row_ids import checked_ids
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.store import schema
from rowlock.store.admin.dead_rows import id_text
from rowlock.store.dialects.base import digest
from rowlock.store.driver_errors import server_message
from rowlock.store.sql_context import SqlContext, database_now

MAX_NOTES = 1_000
"""The number of a subscription's latest notes that are read."""
MAX_AGE = timedelta(hours=2)
"""How long a note counts. Workers try again within an hour, and later, another row may have its id."""
_REQUIRED = "a required column has no value"
_CAUSES = {
    _REQUIRED: ("23502", 1048, 1364, "SQLITE_CONSTRAINT_NOTNULL"),
    "a unique value is taken": ("23505", 1062, "SQLITE_CONSTRAINT_PRIMARYKEY", "SQLITE_CONSTRAINT_UNIQUE"),
    "a CHECK constraint fails": ("23514", 3819, 4025, "SQLITE_CONSTRAINT_CHECK"),
    "a foreign key forbids it": ("23503", 1451, 1452, "SQLITE_CONSTRAINT_FOREIGNKEY"),
    "a value doesn't fit its column": ("22001", "22003", 1264, 1265, 1366, 1406),
    "a trigger raises an error": ("P0001", 1644, "SQLITE_CONSTRAINT_TRIGGER"),
}
"""The meanings of the databases' error codes. Their messages aren't stored, because they can quote the row."""
_REQUIRED_COLUMN = re.compile(r"""(?:in column "|Column '|Field '|failed: \S+\.)(\w{1,64})""", re.ASCII)


def note(conn: Connection, db: SqlContext, queue: TableQueue, id_: Any, error: DBAPIError) -> None:
    """Note that the database has refused a row's death with this error."""
    code = db.dialect.errors.code(error)
    cause = next((words for words, codes in _CAUSES.items() if code in codes), f"it reports error {code}")
    if cause == _REQUIRED and (column := _REQUIRED_COLUMN.search(server_message(error))):
        cause += f" ({column[1]})"
    start_log.write_note(conn, db, _source(queue), id_text(id_), cause)


def forget(conn: Connection, queue: TableQueue, ids: Sequence[Any]) -> None:
    """Delete the notes of rows that have died after all, and are replayed."""
    start_log.clear_starts(conn, _source(queue), [id_text(each) for each in ids])


def ids_by_cause(conn: Connection, db: SqlContext, queue: TableQueue) -> dict[str, list[str]]:
    """Return the ids of the noted rows that are still unfinished, the latest first."""
    c = schema.row_start.c
    is_current = c.source.startswith(_source(queue)) & (c.started_at > database_now(conn, db) - MAX_AGE)
    latest = sa.select(c.row_id, c.source).where(is_current).order_by(c.started_at.desc())
    if not (notes := conn.execute(latest.limit(MAX_NOTES)).all()):
        return {}
    is_open = by_ids_where(db, queue, checked_ids(conn, queue, [each.row_id for each in notes]), queue.open)
    open_ids = set(map(id_text, conn.scalars(sa.select(queue.id).where(is_open))))
    by_cause: dict[str, list[str]] = {}
    for id_, source in notes:
        if id_ in open_ids:
            by_cause.setdefault(source.removeprefix(_source(queue)), []).append(id_)
    return by_cause


def _source(queue: TableQueue) -> str:
    return f"refused {digest(queue.name).hex()[:16]}: "  # a hash leaves room for the cause
