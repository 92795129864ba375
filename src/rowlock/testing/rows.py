"""Rows of the user's own queue tables in a test case."""

from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection

from rowlock.errors import KitError, StartRefused
from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.queue_tables.sql.startup_check import refuse_missing
from rowlock.features.queue_tables.sql.table_queue import TableQueue, Timing
from rowlock.model.attempts.context import Context
from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.model.messages.error_text import error_class
from rowlock.store.admin.records import JobRecord
from rowlock.store.connections.database import Database
from rowlock.store.dialects.time_zones import as_utc
from rowlock.testing.commit_guard import IS_COMMITTED
from rowlock.testing.connection_database import ConnectionDatabase


def with_existing_tables(
    conn: Connection, db: Database, subscriptions: Sequence[Subscription[Any]]
) -> list[Subscription[Any]]:
    """Return the subscriptions whose table exists, so that unrelated tests need no queue tables. Raises `KitError`."""
    return [each for each in subscriptions if has_table(conn, db, each)]


def has_table(conn: Connection, db: Database, subscription: Subscription[Any]) -> bool:
    """Return whether the subscription's table exists.

    Raises `KitError` for a table that lacks a column, or if there is no table for its dead letter. In a real
    database, also raises it if the table has waiting rows that the test hasn't written.
    """
    queue = _table_queue(db, subscription)
    dead_letter = subscription.dead_letter
    if not sa.inspect(conn).has_table(queue.table.name, schema=conn.schema_for_object(queue.table)):
        return False
    tables = [queue.table] if dead_letter is None or dead_letter.table is None else [queue.table, dead_letter.table]
    try:
        for table in tables:
            refuse_missing(conn, db, queue, table)
    except StartRefused as refused:
        place = "the test's connection" if isinstance(db, ConnectionDatabase) else "t.engine()"
        raise KitError(
            f"{refused} The test kit doesn't create queue tables. Create them on {place}, for example with "
            "Base.metadata.create_all(…)."
        ) from None
    if isinstance(db, ConnectionDatabase) and db.guard:
        real_rows = sa.select(queue.id).where(*queue.open, IS_COMMITTED)
        if conn.execute(real_rows.limit(1)).first():
            raise KitError(
                f"drain() would run rows of {queue.table.name} that this test hasn't written. {db.guard.reason}"
            )
    return True


def count_unfinished(conn: Connection, db: Database, subscription: Subscription[Any]) -> int:
    """Return how many rows are due or running."""
    queue = _table_queue(db, subscription)
    return conn.execute(sa.select(sa.func.count()).select_from(queue.table).where(*queue.ready(db))).scalar_one()


def subscription_of(subscriptions: Sequence[Subscription[Any]], context: Context) -> Subscription[Any] | None:
    """Return the subscription that this context belongs to, or None for a job's context."""
    if context.job != context.queue:  # a row's context has the subscription's name as both its job and its queue
        return None
    return next((each for each in subscriptions if each.name == context.job), None)


def describe_failed_row(
    conn: Connection, db: Database, subscription: Subscription[Any], context: Context, error: BaseException
) -> JobRecord:
    """Describe a row whose handler failed as a `JobRecord`."""
    queue = _table_queue(db, subscription)
    run_at = queue.column("run_at")
    due = (sa.null() if run_at is None else run_at).label("rl_run_at")
    row = conn.execute(sa.select(queue.id, due).where(queue.id == context.id, *queue.open)).first()
    return JobRecord(
        id=context.id,
        job=context.job,
        fingerprint="",
        key=context.key,
        queue=context.queue,
        priority=0,
        state=State.DEAD if row is None else State.PENDING,
        run_at=(None if row is None else as_utc(row.rl_run_at)) or context.run_at,
        attempt=context.attempt,
        max_attempts=context.max_attempts,
        timeout=subscription.timeout,
        headers=dict(context.headers),
        lease_expires_at=None,
        worker=None,
        category=ErrorCategory.TIMED_OUT if isinstance(error, TimeoutError) else ErrorCategory.FAILED,
        error_class=error_class(error),
        error_summary=None,
        created_at=context.run_at,
        claimed_at=None,
        finished_at=None,
    )


def _table_queue(db: Database, subscription: Subscription[Any]) -> TableQueue:
    return TableQueue(db, subscription, Timing(0, 0))
