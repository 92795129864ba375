"""Run DDL while applications keep enqueueing.

DDL that waits for a table lock blocks every later statement, so migrations use short lock timeouts and retry.
"""

from __future__ import annotations

import time
from collections.abc import Generator
from contextlib import contextmanager
from typing import ClassVar

from sqlalchemy import Connection, text

from rowlock.errors import DatabaseUnavailable, NotMigrated
from rowlock.store.dialects.connector import SILENCE_S
from rowlock.store.types import DialectContext

MAX_WAIT_S = 60
"""How long a migration tries to get one lock."""


class OnlineDdl:
    """Online DDL for SQLite, and the base class. With a single writer, enqueues run only between migration steps."""

    no_lock: ClassVar[str] = ""
    """The ALTER TABLE suffix that makes the statement fail instead of locking the table."""
    script_start: ClassVar[tuple[str, ...]] = (".bail on", f".timeout {MAX_WAIT_S * 1000}")
    """The first lines of a printed upgrade. They make the database's client stop at an error, and set its timeouts."""

    @contextmanager
    def session(self, conn: Connection, db: DialectContext) -> Generator[None]:
        """Configure the connection for migrations, and keep other processes from migrating during the block."""
        yield

    def back_off(self, conn: Connection) -> None:
        """Wait before the next try for a lock."""

    def yield_to_writers(self, conn: Connection, db: DialectContext) -> None:
        """Pause, so that writers blocked by the last step can proceed."""
        if not db.in_transaction(conn):
            time.sleep(0.11)  # SQLite's busy handler polls up to 100 ms apart

    def create_index(self, statement: str) -> list[str]:
        """Return the statements that run a CREATE INDEX."""
        return [statement]

    def drop_index(self, prefix: str, table: str, name: str) -> list[str]:
        """Return the statements that drop an index. `prefix` is its quoted schema and a dot, or empty."""
        return [f"DROP INDEX {name}"]


class _ServerOnlineDdl(OnlineDdl):
    settings: ClassVar[str]
    try_lock: ClassVar[str]
    sleep: ClassVar[str]
    """The SQL that pauses between retries. Sleeping on the server doesn't block the event loop."""

    @contextmanager
    def session(self, conn: Connection, db: DialectContext) -> Generator[None]:
        if db.in_transaction(conn):
            raise NotMigrated(
                "Rowlock's tables need an upgrade, which can't run through a pooler or inside a transaction. Run "
                "`rowlock migrate` with a direct URL to the server, and without the `pooler` setting."
            )
        try:
            conn.exec_driver_sql(self.settings)
            # Poll: CREATE INDEX CONCURRENTLY would deadlock with a statement that waits for the lock.
            deadline = time.monotonic() + MAX_WAIT_S
            while not conn.execute(text(self.try_lock), {"schema": db.schema}).scalar_one():
                if time.monotonic() > deadline:
                    raise DatabaseUnavailable(
                        f"Another process has been migrating this database for over {MAX_WAIT_S} s. Wait for it to "
                        "finish."
                    )
                self.back_off(conn)
            yield
        finally:
            conn.invalidate()  # the lock and the settings end with the session

    def back_off(self, conn: Connection) -> None:
        conn.exec_driver_sql(self.sleep)

    def yield_to_writers(self, conn: Connection, db: DialectContext) -> None:
        """Do nothing, because the migration doesn't block writers."""


class PostgreSQLOnlineDdl(_ServerOnlineDdl):
    """Online DDL for PostgreSQL."""

    settings = "SELECT set_config('lock_timeout', '100ms', false), set_config('statement_timeout', '0', false)"
    try_lock = "SELECT pg_try_advisory_lock(782210346, hashtext(coalesce(CAST(:schema AS text), current_schema())))"
    sleep = "SELECT pg_sleep(0.3)"
    script_start = (r"\set ON_ERROR_STOP on", f"{settings};")

    def create_index(self, statement: str) -> list[str]:
        return self._concurrently(statement)

    def drop_index(self, prefix: str, table: str, name: str) -> list[str]:
        return self._concurrently(f"DROP INDEX {prefix}{name}")

    def _concurrently(self, statement: str) -> list[str]:
        # Concurrent index DDL waits for open transactions without blocking enqueues, so a long timeout is safe.
        concurrently = statement.replace(" INDEX ", " INDEX CONCURRENTLY ", 1)
        return [f"SET lock_timeout = '{MAX_WAIT_S}s'", concurrently, self.settings]


class MySQLOnlineDdl(_ServerOnlineDdl):
    """Online DDL for MySQL and MariaDB. One second is MySQL's minimum `lock_wait_timeout`."""

    no_lock = ", LOCK=NONE"
    settings = f"SET SESSION lock_wait_timeout = 1, SESSION wait_timeout = {SILENCE_S}"
    try_lock = "SELECT GET_LOCK(CONCAT('rowlock.upgrade.', LEFT(SHA2(COALESCE(:schema, DATABASE()), 256), 32)), 0)"
    sleep = "DO SLEEP(1)"
    script_start = ("SET NAMES utf8mb4;", f"{settings};")  # MySQL stores the character set in each constraint

    def create_index(self, statement: str) -> list[str]:
        return [f"{statement} LOCK=NONE"]

    def drop_index(self, prefix: str, table: str, name: str) -> list[str]:
        return [f"ALTER TABLE {prefix}{table} DROP INDEX {name}, LOCK=NONE"]
