"""Advisory locks ("guards") that let only one claim at a time pick a FIFO group's first row.

Without them, two claims could take different rows of one group, if a row is inserted at its front between their reads.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql import candidates
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.store.protocols import ClaimRequest
from rowlock.store.sql_context import SqlContext


def lock_rows(
    conn: Connection, db: SqlContext, queue: TableQueue, limit: int, request: ClaimRequest, guards: list[Any]
) -> list[Any]:
    """Lock at most `limit` due rows, one per FIFO group. Append the group locks taken to `guards`."""
    if not queue.fifo or not db.dialect.has_server:
        return candidates.lock_due(conn, db, queue, limit, request)
    locked: list[Any] = []
    for candidate in candidates.candidates(conn, db, queue, request, more=limit):
        group = candidate.mutex_keys[-1]
        if group is not None:
            name = table_dialect(db).key_name(conn, group_key(queue, group))
            if not table_dialect(db).try_guard(conn, name):
                continue
            guards.append(name)
        # With the group locked, recheck that this row is first and that no other row is running.
        locked += candidates.lock(conn, db, queue, [candidate.id])
        if len(locked) >= limit:
            break
    return locked


def group_key(queue: TableQueue, group: tuple[Any, ...]) -> str:
    """Return the advisory lock key of a FIFO group."""
    return f"rowlock fifo {queue.description.name} {group[0]}"


@contextmanager
def releasing_guards(conn: Connection, db: SqlContext) -> Generator[list[Any]]:
    """Yield a list for a claim's group locks, and release them after its transaction."""
    guards: list[Any] = []
    try:
        yield guards
    finally:
        if guards and not conn.invalidated and not conn.closed:
            table_dialect(db).free_guards(conn, guards)
