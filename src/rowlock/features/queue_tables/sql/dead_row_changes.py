"""Replay or delete dead rows that the transaction has locked. A replay reverses `settle.move_to_dead_letter`."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import ColumnElement
from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.model.claim_forms import uses_locks
from rowlock.features.queue_tables.sql import refused_rows, settle, start_log
from rowlock.features.queue_tables.sql.candidates import by_ids_where
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.error_column import Changes, write_with_cause
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.store.sql_context import SqlContext, database_now


class Ignored(Exception):  # noqa: N818 - named after the event
    """A write has changed other rows than the chosen ones, without an error. The transaction must be rolled back.

    A trigger or a policy can skip a row. A table without a primary key can get another row with a chosen id.
    """


def replay(
    conn: Connection,
    db: SqlContext,
    queue: TableQueue,
    dead: TableQueue,
    ids: Sequence[Any],
    is_chosen: ColumnElement[bool],
) -> None:
    """Make the rows with these ids wait in `queue` again. `is_chosen` selects them in `dead`. Raises `Ignored`."""
    values = _waiting_values(conn, db, queue)
    if dead.table is queue.table:
        update = sa.update(queue.table).where(is_chosen)
        write_with_cause(conn, db, queue, (), lambda error: conn.execute(update.values(values | error)))
    else:
        write_with_cause(
            conn, db, queue, (), lambda error: _copy_back(conn, db, queue, dead, is_chosen, values | error)
        )
        arrived = sa.select(sa.func.count()).where(by_ids_where(db, queue, ids, queue.open))
        expected = sa.select(sa.func.count()).select_from(dead.table).where(is_chosen)
        if conn.execute(arrived.select_from(queue.table)).scalar_one() != conn.execute(expected).scalar_one():
            raise Ignored
        delete(conn, dead, is_chosen)
    refused_rows.forget(conn, queue, ids)
    if uses_locks(queue.claim):  # crashes before a row's death must not count against its new attempts
        start_log.clear_starts(conn, queue.name, ids)
    db.dialect.enqueue.notify(conn, db, queue.name)


def delete(conn: Connection, dead: TableQueue, is_chosen: ColumnElement[bool]) -> int:
    """Delete dead rows, and return their number."""
    return conn.execute(sa.delete(dead.table).where(is_chosen)).rowcount


def _waiting_values(conn: Connection, db: SqlContext, queue: TableQueue) -> Changes:
    """Return the values of a row that is due now, and has all its attempts."""
    values = settle.fresh_attempts(queue) | settle.status_change(queue, "waiting")
    if (processed_at := queue.column("processed_at")) is not None:
        values[processed_at] = None
    if (group := queue.column("group")) is not None and queue.subscription.group is not None:
        values[group] = queue.subscription.group
    if (run_at := queue.column("run_at")) is not None:
        now = database_now(conn, db)
        # Round down, or a column with whole seconds could round the time into the future.
        now -= (now - datetime.min.replace(tzinfo=UTC)) % queue.unit(conn, db, run_at)
        values[run_at] = db.dialect.time_zones.parameter(run_at, now)
    return values


def _copy_back(
    conn: Connection,
    db: SqlContext,
    queue: TableQueue,
    dead: TableQueue,
    is_chosen: ColumnElement[bool],
    values: Changes,
) -> None:
    names = settle.stored_columns(conn, queue.table)
    rows = settle.select_changed(names, values).select_from(dead.table).where(is_chosen)
    into = sa.table(queue.table.name, *map(sa.column, names), schema=conn.schema_for_object(queue.table))
    with db.dialect.connector.strict_writes(conn):
        conn.execute(table_dialect(db).insert_as_given(into, rows))
