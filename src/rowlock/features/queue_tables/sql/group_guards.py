"""Guards for the groups of a FIFO. Only one claim at a time looks for a group's first row.

Without them, two claims can take two rows of one group: one looks before a row is inserted at the front, and the other
one after it.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql import candidates
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.store.db import SqlContext
from rowlock.store.sessions.protocols import Skip


def lock_rows(
    conn: Connection, db: SqlContext, queue: TableQueue, limit: int, skip: Skip, guards: list[Any]
) -> list[Any]:
    """Lock at most `limit` due rows, and of a FIFO's group only the first. Add the guards taken to `guards`."""
    if not queue.fifo or db.dialect.one_writer:
        return candidates.lock_due(conn, db, queue, limit, skip)
    taken: list[Any] = []
    for candidate in candidates.candidates(conn, db, queue, skip, more=limit):
        group = candidate.lanes[-1]
        if group is not None:
            name = table_dialect(db).key_name(conn, group_key(queue, group))
            if not table_dialect(db).try_guard(conn, name):
                continue
            guards.append(name)
        # Now that the guard is ours, check again that this row is the first, and that nobody has the group.
        taken += candidates.lock(conn, db, queue, [candidate.id])
        if len(taken) >= limit:
            break
    return taken


def group_key(queue: TableQueue, group: tuple[Any, ...]) -> str:
    """Return the name of a group's guard."""
    return f"rowlock fifo {queue.description.name} {group[0]}"


@contextmanager
def guarded(conn: Connection, db: SqlContext) -> Generator[list[Any]]:
    """Yield a list for the guards of a claim, and release them after its transaction has ended."""
    guards: list[Any] = []
    try:
        yield guards
    finally:
        if guards and not conn.invalidated and not conn.closed:
            table_dialect(db).free_guards(conn, guards)
