"""The order of a FIFO: only the first row of a group can be claimed, and it blocks the others until it is finished."""

from __future__ import annotations

from collections.abc import Iterator

import sqlalchemy as sa
from sqlalchemy import ColumnElement

from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.features.queue_tables.sql.time_precision import passed
from rowlock.store.sql_context import SqlContext


def first_of_group(db: SqlContext, queue: TableQueue) -> Iterator[ColumnElement[bool]]:
    """Yield the conditions for the first open row of each group, if no other row of its group is running."""
    group, priority = queue.column("group"), queue.column("priority")
    assert group is not None
    other = queue.table.alias("rl_other")
    same = [other.c[group.key] == group, *queue.description._unfinished(other)]
    earlier: ColumnElement[bool] = other.c[queue.id.key] < queue.id
    if priority is not None:
        theirs = other.c[priority.key]
        earlier = sa.or_(theirs < priority, sa.and_(theirs == priority, earlier))
        if priority.nullable:  # NULL comes first, as in the claim order
            first = sa.and_(theirs.is_(None), sa.or_(priority.is_not(None), other.c[queue.id.key] < queue.id))
            earlier = sa.or_(earlier, first)
    yield ~sa.exists().where(*same, earlier)
    lease = queue.column("lease")
    if lease is not None:
        yield ~sa.exists().where(*same, ~passed(db, other.c[lease.key]))
