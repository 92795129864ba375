"""Cut a list to what a page shows."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from heapq import nsmallest
from typing import Any

from rowlock.admin.queues import QueueInfo
from rowlock.store.admin.counts import MAX_ROWS, OTHERS

_NEVER = datetime.max.replace(tzinfo=UTC)


def cut_rows[T](rows: Sequence[T], *orders: Callable[[T], Any], limit: int = MAX_ROWS) -> list[T]:
    """Return the rows that are among the first `limit` in any of these sort orders. They keep their own order."""
    kept = {id(row) for order in orders for row in nsmallest(limit, rows, key=order)}
    return [row for row in rows if id(row) in kept]


def cut_queues(queues: Sequence[tuple[QueueInfo, list[str]]]) -> list[tuple[QueueInfo, list[str]]]:
    """Return the queues to show. `survey` cuts each schema's list, but idle queues and other schemas add to it."""
    return cut_rows(
        [row for row in queues if row[0].name != OTHERS],
        lambda row: (not row[0].table, not row[0].paused_at, -sum(each.count for each in row[0].counts)),
        lambda row: row[0].pending.oldest or _NEVER,
    )
