"""Keep a worker's connection checked out between its frequent statements, to save the pool's work for each."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Generator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine
from sqlalchemy.util import greenlet_spawn

from rowlock.store import engines
from rowlock.store.db import SqlContext
from rowlock.store.interrupts import close_briefly

AFTER_FAILURE_S = 5.0
"""For this long after a failure, every call goes through the pool, which replaces its stale connections in turn."""


class KeptConnection:
    """At most one idle connection, for the next call on the running event loop. Concurrent calls use the pool.

    It is reused only if the pool would have handed it out unchecked. Otherwise the pool gets it back, and pings or
    replaces it.
    """

    def __init__(self, db: SqlContext) -> None:
        self.loop = asyncio.get_running_loop()
        self._db = db
        self._conn: Connection | None = None
        self._used_at = 0.0
        """When the last call on the kept connection began."""
        self._failed_at = 0.0
        self._is_closed = False

    @contextmanager
    def connect(self, engine: Engine) -> Generator[Connection]:
        """Yield a connection of `engine`, as `Engine.connect` does. Call this in one of SQLAlchemy's greenlets."""
        began_at, conn = time.monotonic(), self._take(engine)
        try:
            yield conn
        except BaseException:
            self._failed_at = time.monotonic()
            conn.close()
            raise
        # Only the statements of `direct.py` leave no state in SQLAlchemy. Any other begins its transaction.
        if self._is_closed or self._conn is not None or conn.in_transaction() or conn.invalidated or conn.closed:
            conn.close()
        else:
            self._conn, self._used_at = conn, began_at

    async def close(self) -> None:
        """Return the connection to its pool, and keep no other."""
        self._is_closed = True
        await close_briefly(greenlet_spawn(self._give_back))  # a full pool closes it, which waits for the server

    def _take(self, engine: Engine) -> Connection:
        conn = self._conn
        if conn is not None and conn.engine is engine and self._needs_no_check(conn):
            self._conn = None
            return conn
        self._give_back()
        return engine.connect()

    def _needs_no_check(self, conn: Connection) -> bool:
        is_trusted = self._used_at >= max(self._failed_at, self._db.trusted_from) + AFTER_FAILURE_S
        is_busy = time.monotonic() - self._used_at < engines.IDLE_BEFORE_CHECK
        return is_trusted and is_busy and not engines.may_be_read_only(self._db, conn.info)

    def _give_back(self) -> None:
        conn, self._conn = self._conn, None
        if conn is not None:
            info, used_at = conn.info, self._used_at
            conn.close()
            info[engines.USED_AT] = used_at  # it has been idle since then, not since the checkin
