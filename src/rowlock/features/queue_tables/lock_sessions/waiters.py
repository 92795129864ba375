"""Explain a handler that waits for its own `RowLock`, because it writes its row on another connection.

The server sees no deadlock in that. The wait isn't ended, because it looks the same if another program is waiting.
"""

from __future__ import annotations

from collections.abc import Collection
from time import monotonic
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.lock_sessions.session import Session
from rowlock.features.queue_tables.model.claim_forms import OWN_LOCK_ADVICE
from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.model.messages.log import log
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import SqlContext

CHECK_EVERY_S = 2.0
WARN_EVERY_S = 300.0


class RowWaiters:
    """The sessions that wait for the row locks of one subscription."""

    def __init__(self, queue: TableQueue) -> None:
        self._queue = queue
        self._next_check = 0.0
        self._seen: set[tuple[Session, int]] = set()
        """The waits of the last check: the session that holds the row, and the number of the one that waits."""

    def to_check(self, db: SqlContext, sessions: Collection[Session]) -> list[Session]:
        """Return the sessions that have held their rows for a while, if a check is due."""
        now = monotonic()
        if now < self._next_check or not table_dialect(db).shows_row_waiters:
            return []
        return [each for each in sessions if each.open and now - each.since > CHECK_EVERY_S]

    async def check(self, db: Database, sessions: Collection[Session]) -> None:
        """Warn if two checks in a row find the same wait for a row of these sessions."""
        self._next_check = monotonic() + CHECK_EVERY_S
        by_id = {id_: each for each in sessions if (id_ := each.lock_session.session_id) is not None}
        found = await db.aread(self._read, list(by_id))
        waits = {(by_id[holder], waiter) for holder, waiter in found}
        lasting = waits & self._seen
        self._seen = waits
        if lasting:
            session, waiter = lasting.pop()
            self._next_check = monotonic() + WARN_EVERY_S
            log.warning(
                "subscription %r: database session %d is waiting for the lock on running row %s. If that is the "
                "handler's own write, it can never finish under a RowLock. %s",
                self._queue.name,
                waiter,
                " or ".join(str(record.id) for record in session.records),
                OWN_LOCK_ADVICE,
            )

    def _read(self, conn: Connection, db: SqlContext, ids: Collection[Any]) -> set[tuple[Any, int]]:
        return table_dialect(db).row_waiters(conn, self._queue.table.name, ids)
