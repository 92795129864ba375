"""Find a subscription's problems for `app.status()`: held FIFO groups, and refused or unreadable rows."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection

from rowlock.errors import ArgumentError
from rowlock.features.queue_tables.model.dead_place import dead_place
from rowlock.features.queue_tables.model.subscription import Subscription
from rowlock.features.queue_tables.sql import candidates, refused_rows
from rowlock.features.queue_tables.sql.candidates import Unreadable, by_ids, read_ids
from rowlock.features.queue_tables.sql.counts import held_groups
from rowlock.features.queue_tables.sql.row_errors import ignoring_unreadable_table
from rowlock.features.queue_tables.sql.table_queue import TableQueue, Timing
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.helpers.batched import batched
from rowlock.model.helpers.durations import humanize
from rowlock.model.helpers.validation import pluralize, short_repr
from rowlock.store.row_format import MAX_CHECKED
from rowlock.store.sql_context import SqlContext, database_now


def fifo_problems(
    subscription: Subscription[Any], conn: Connection, db: SqlContext, max_wait: timedelta
) -> Iterator[Problem]:
    """Yield one problem if due rows wait behind delayed ones. It omits the groups, which can be personal data."""
    if not subscription.fifo or not (groups := held_groups(subscription, conn, db)):
        return
    longest_held = groups[0]
    due_count = sum(each.due for each in groups)
    now = database_now(conn, db)
    yield Problem(
        ProblemKind.HELD_GROUP,
        f"{pluralize(due_count, 'due row')} of {subscription.name!r} {'is' if due_count == 1 else 'are'} held up in "
        f"{pluralize(len(groups), 'FIFO group')}. Row {short_repr(longest_held.id)} must run first, but isn't due for "
        f"{humanize(longest_held.until - now)}",
        "If that row has failed, find the error in the workers' logs and fix it. To unblock its group, set the row's "
        "run_at to now, or delete the row.",
        needs_attention=any(each.until - (each.oldest or now) > max_wait for each in groups),
        count=due_count,
        queue=subscription.name,
        table=subscription.table.name,
    )


def refusal_problems(subscription: Subscription[Any], conn: Connection, db: SqlContext) -> Iterator[Problem]:
    """Yield a problem for each cause for which the database has refused the death of rows."""
    ids_by_cause: dict[str, list[str]] = {}
    with suppress(ArgumentError), ignoring_unreadable_table(conn, db):  # the id's type may have changed since
        ids_by_cause = refused_rows.ids_by_cause(conn, db, TableQueue(db, subscription, Timing(0, 0)))
    for cause, ids in ids_by_cause.items():
        yield Problem(
            ProblemKind.REFUSED_ROW,
            f"Table {dead_place(subscription, ()).description.name!r} refuses "
            f"{'at least ' if len(ids) == refused_rows.MAX_NOTES else ''}{pluralize(len(ids), 'dead row')} of "
            f"{subscription.name!r}, because {cause}",
            f"Such a row stays in table {subscription.table.name!r}, for example row {ids[0]}. Fix the cause. Workers "
            "try again within an hour, and when they start.",
            count=len(ids),
            queue=subscription.name,
            table=subscription.table.name,
        )


def find_unreadable(subscription: Subscription[Any], conn: Connection, db: SqlContext, max_rows: int) -> list[str]:
    """Return the ids of the unreadable rows among the first `max_rows` unfinished ones, formatted for a message."""
    queue = TableQueue(db, subscription, Timing(0, 0))
    unreadable = list[str]()
    with ignoring_unreadable_table(conn, db):
        ids = read_ids(conn, queue, sa.select(queue.id).where(*queue.open).order_by(queue.id).limit(max_rows))
        unreadable += sorted(map(short_repr, queue.unreadable_ids))
        for page in batched(ids, MAX_CHECKED):
            statement = sa.select(*queue.columns).where(by_ids(db, queue, page)).order_by(queue.id)
            rows = candidates.read(conn, queue, statement)
            unreadable += [short_repr(row.rl_id) for row in rows if not _is_readable(conn, queue, row)]
    return unreadable


def _is_readable(conn: Connection, queue: TableQueue, row: Any) -> bool:
    if isinstance(row, Unreadable):
        return False
    try:
        queue.subscription._definition.read_payload(queue.payload_of(conn, row))
    except Exception:  # noqa: BLE001 - this runs the user's column types and validators
        return False
    return True
