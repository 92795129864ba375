"""Checks that the connections which hold rows still exist, and tells attempts when theirs is gone.

This runs on the thread that renews leases, and on a connection of its own. The one that holds a row may be in use by
its handler, and a handler may block the event loop. If the server ends a connection, its rows are free at once.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.worker.background_service import Service

if TYPE_CHECKING:
    from rowlock.features.queue_tables.lock_sessions.connections import LockConnections
    from rowlock.features.queue_tables.lock_sessions.session import Session
    from rowlock.store.database import Database
    from rowlock.worker.attempts.attempt import Attempt
    from rowlock.worker.monitoring.outage import ServiceHealth

PACE_S = 0.75
PATIENCE_S = 0.75


class Monitored(NamedTuple):
    """A queue table whose rows are held by connections."""

    connections: LockConnections
    held: Mapping[str, Attempt]
    """Its attempts, by token."""


class SessionMonitor(Service):
    """A service that checks that the database sessions holding locks are still alive."""

    pace_s = longest_backoff_s = PACE_S

    def __init__(self, db: Database, health: ServiceHealth, tables: Sequence[Monitored]) -> None:
        super().__init__(db.twin(), health)
        self._tables = tables

    @property
    def held(self) -> dict[str, Attempt]:
        """All attempts, by token."""
        return {token: attempt for table in self._tables for token, attempt in table.held.items()}

    async def work(self) -> float:
        """Check all sessions with one query."""
        sessions: dict[Any, tuple[Monitored, Session]] = {}
        for table in self._tables:
            for session in tuple(table.connections.in_use):
                if session.held.number is None:
                    continue  # the session is closing
                if session.held.is_cut:
                    _mark_lost(table, session)
                else:
                    sessions[session.held.number] = table, session
        if sessions:
            there = await self.ask(self.db.aread(_among, list(sessions)), PATIENCE_S)
            for number, (table, session) in sessions.items():
                if number not in there:
                    _mark_lost(table, session)
        return self.pace_s

    async def close(self) -> None:
        """Close the connection."""
        await self.db.aclose()


def _among(conn: Any, db: Any, numbers: list[Any]) -> set[Any]:
    return table_dialect(db).sessions_among(conn, numbers)


def _mark_lost(table: Monitored, session: Session) -> None:
    for record in session.records:
        attempt = table.held.get(record.token)
        if attempt is not None and not attempt.closed and not attempt.lost:
            attempt.mark_lost()
            attempt.owner.resources.threads.call(attempt.lose)
