"""Run DDL while applications keep enqueueing.

DDL that waits for a table lock blocks every later statement, so migrations use short lock timeouts and retry.
"""

import math
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import ClassVar

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from rowlock.errors import DatabaseUnavailable, NotMigrated
from rowlock.store.dialects.connector import SILENCE_S
from rowlock.store.dialects.context import DialectContext

MAX_WAIT_S = 60
"""How long a migration keeps trying to get one lock, unless a single try may wait longer."""
_PG_LIMITS = "pg_settings WHERE name IN ('statement_timeout', 'transaction_timeout')"  # the second is new in 17
# The limit for a statement's time. Only MariaDB executes the first comment, and only MySQL the second.
_MYSQL_LIMIT = "/*M! @@max_statement_time */ /*!80000 @@max_execution_time */"
_SET_MYSQL_LIMIT = "/*M! , max_statement_time = {0} */ /*!80000 , max_execution_time = {0} */"
# An index waits for snapshots, and for its table's users, but not for autovacuum, which has no user.
_OLDEST_TRANSACTION = """
SELECT pid, usename, application_name FROM pg_stat_activity
 WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL AND (backend_xmin IS NOT NULL
    OR pid IN (SELECT pid FROM pg_locks JOIN pg_class ON oid = relation WHERE relname ~ '^rowlock_'))
 ORDER BY greatest(age(backend_xmin), age(backend_xid)) DESC NULLS LAST, xact_start LIMIT 1"""


class OnlineDdl:
    """Online DDL for SQLite, and the base class. With a single writer, enqueues run only between migration steps."""

    no_lock: ClassVar[str] = ""
    """The ALTER TABLE suffix that makes the statement fail instead of locking the table."""
    lock_wait_s: ClassVar[float] = 0
    """How long one try waits for a table's lock by default. On SQLite, a try has the connection's busy timeout."""

    def script_start(self, lock_wait_s: float) -> list[str]:
        """Return the first lines of a printed upgrade. They make the database's client stop at an error."""
        return [".bail on", f".timeout {math.ceil(max(MAX_WAIT_S, lock_wait_s) * 1000)}"]

    def limit_lock_wait(self, seconds: float) -> list[str]:
        """Return the statements that set the lock timeout. Send them before each step, because a step may change it."""
        return []

    @contextmanager
    def session(self, conn: Connection, db: DialectContext) -> Generator[None]:
        """Configure the connection for migrations, and keep other processes from migrating during the block."""
        yield

    def back_off(self, conn: Connection, blocked_s: float = 0) -> None:
        """Wait before the next try for a lock. The last try has blocked others for `blocked_s`."""

    def yield_to_writers(self, conn: Connection, db: DialectContext) -> None:
        """Pause, so that writers blocked by the last step can proceed."""
        if not db.in_transaction(conn):
            time.sleep(0.11)  # SQLite's busy handler polls up to 100 ms apart

    def create_index(self, statement: str, lock_wait_s: float) -> list[str]:
        """Return the statements that run a CREATE INDEX."""
        return [statement]

    def drop_index(self, prefix: str, table: str, name: str, lock_wait_s: float) -> list[str]:
        """Return the statements that drop an index. `prefix` is its quoted schema and a dot, or empty."""
        return [f"DROP INDEX {name}"]

    def describe_wait(self, conn: Connection, statement: str) -> str | None:
        """Return what a statement has waited for in vain, unless that is a lock on its table."""
        return None


class _ServerOnlineDdl(OnlineDdl):
    settings: ClassVar[str]
    read_settings: ClassVar[str]
    restore_settings: ClassVar[str]
    """Its parameters are the columns of `read_settings`."""
    try_lock: ClassVar[str]
    unlock: ClassVar[str]
    min_pause_s: ClassVar[float]
    sleep: ClassVar[str]
    """The SQL that pauses between retries. Sleeping on the server doesn't block the event loop."""

    @contextmanager
    def session(self, conn: Connection, db: DialectContext) -> Generator[None]:
        if db.in_transaction(conn):
            raise NotMigrated(
                "Rowlock's tables need an upgrade, which can't run through a pooler or inside a transaction. Run "
                "`rowlock migrate` with a direct URL to the server, and without the `pooler` setting."
            )
        usual_settings = conn.exec_driver_sql(self.read_settings).mappings().one()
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
            if not conn.invalidated:
                # Django's connection stays open, and runs the application's own migrations next.
                with suppress(DBAPIError):
                    conn.execute(text(self.restore_settings), dict(usual_settings))
                    conn.execute(text(self.unlock), {"schema": db.schema})
            conn.invalidate()  # whatever has failed, the lock and the settings end with the session

    def back_off(self, conn: Connection, blocked_s: float = 0) -> None:
        # The last try has blocked enqueues and lease renewals. They get at least as much time to catch up.
        conn.exec_driver_sql(self.sleep.format(seconds=max(self.min_pause_s, blocked_s)))

    def yield_to_writers(self, conn: Connection, db: DialectContext) -> None:
        """Do nothing, because the migration doesn't block writers."""


class PostgreSQLOnlineDdl(_ServerOnlineDdl):
    """Online DDL for PostgreSQL."""

    _key = "782210346, hashtext(coalesce(CAST(:schema AS text), current_schema()))"

    lock_wait_s = 0.1
    settings = f"SELECT set_config(name, '0', false) FROM {_PG_LIMITS}"
    read_settings = f"SELECT json_object_agg(name, setting)::text AS usual FROM {_PG_LIMITS} OR name = 'lock_timeout'"
    restore_settings = "SELECT set_config(key, value, false) FROM json_each_text(CAST(CAST(:usual AS text) AS json))"
    try_lock = f"SELECT pg_try_advisory_lock({_key})"
    unlock = f"SELECT pg_advisory_unlock({_key})"
    min_pause_s = 0.3
    sleep = "SELECT pg_sleep({seconds})"

    def script_start(self, lock_wait_s: float) -> list[str]:
        return [r"\set ON_ERROR_STOP on", f"{self.settings};"]

    def limit_lock_wait(self, seconds: float) -> list[str]:
        return [f"SET lock_timeout = '{math.ceil(seconds * 1000)}ms'"]

    def create_index(self, statement: str, lock_wait_s: float) -> list[str]:
        return self._concurrently(statement, lock_wait_s)

    def drop_index(self, prefix: str, table: str, name: str, lock_wait_s: float) -> list[str]:
        # On Citus, an interrupted build can leave the index on the coordinator, but not on the node.
        return self._concurrently(f"DROP INDEX IF EXISTS {prefix}{name}", lock_wait_s)

    def describe_wait(self, conn: Connection, statement: str) -> str | None:
        if " CONCURRENTLY " not in statement:
            return None
        oldest = conn.exec_driver_sql(_OLDEST_TRANSACTION).first()
        which = " The oldest has the pid {}, the user {!r} and the application {!r}.".format(*oldest) if oldest else ""
        return f"an index waits for the database's older transactions, whichever tables they read.{which}"

    def _concurrently(self, statement: str, lock_wait_s: float) -> list[str]:
        # Concurrent index DDL waits for open transactions without blocking enqueues, so a long timeout is safe.
        concurrently = statement.replace(" INDEX ", " INDEX CONCURRENTLY ", 1)
        return [*self.limit_lock_wait(max(MAX_WAIT_S, lock_wait_s)), concurrently]


class MySQLOnlineDdl(_ServerOnlineDdl):
    """Online DDL for MySQL and MariaDB. Their `lock_wait_timeout` is in whole seconds."""

    _key = "CONCAT('rowlock.upgrade.', LEFT(SHA2(COALESCE(:schema, DATABASE()), 256), 32))"

    no_lock = ", LOCK=NONE"
    lock_wait_s = 1
    settings = f"SET SESSION wait_timeout = {SILENCE_S} {_SET_MYSQL_LIMIT.format(0)}"
    read_settings = f"SELECT @@lock_wait_timeout AS locks, @@wait_timeout AS silence, {_MYSQL_LIMIT} AS total"
    restore_settings = f"SET lock_wait_timeout = :locks, wait_timeout = :silence {_SET_MYSQL_LIMIT.format(':total')}"
    try_lock = f"SELECT GET_LOCK({_key}, 0)"
    unlock = f"DO RELEASE_LOCK({_key})"
    min_pause_s = 1
    sleep = "DO SLEEP({seconds})"

    def script_start(self, lock_wait_s: float) -> list[str]:
        return ["SET NAMES utf8mb4;", f"{self.settings};"]  # MySQL stores the character set in each constraint

    def limit_lock_wait(self, seconds: float) -> list[str]:
        return [f"SET SESSION lock_wait_timeout = {math.ceil(seconds)}"]

    def create_index(self, statement: str, lock_wait_s: float) -> list[str]:
        return [f"{statement} LOCK=NONE"]

    def drop_index(self, prefix: str, table: str, name: str, lock_wait_s: float) -> list[str]:
        return [f"ALTER TABLE {prefix}{table} DROP INDEX {name}, LOCK=NONE"]
