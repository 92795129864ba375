"""Open and configure connections on MySQL and MariaDB."""

from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from typing import Any, ClassVar

from sqlalchemy import event, text
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError

from rowlock.errors import UnsupportedDatabase
from rowlock.store.dialects.base import DialectPart
from rowlock.store.dialects.connector import LONGEST_HOLD_S, SILENCE_S, ConnectorHooks, EngineRecipe
from rowlock.store.dialects.context import DialectContext
from rowlock.store.dialects.mysql import connecting, server
from rowlock.store.dialects.session_state import MySQLSessionState, SessionState
from rowlock.store.driver.fast_path import OWN

_LIMITED = "rowlock_limited"
# MySQL warns if strict mode is set without the other three modes. MariaDB ignores the comment that has them.
_STRICT = "'STRICT_TRANS_TABLES' /*!80000 ',NO_ZERO_DATE,NO_ZERO_IN_DATE,ERROR_FOR_DIVISION_BY_ZERO' */"
# A server may have other defaults. A handler's session needs these, because it also claims, enqueues and settles.
_OF_ALL_SESSIONS = (
    "completion_type = NO_CHAIN, sql_big_selects = 1, sql_select_limit = 18446744073709551615, "
    "sql_quote_show_create = 1"
)
# With `autocommit` off by default, MySQL still reports it as on, so the drivers don't turn it on.
_OF_OWN_SESSIONS = "autocommit = 1, foreign_key_checks = 1, unique_checks = 1, sql_safe_updates = 0"


def _wait_s(wait_ms: int) -> int:
    """Return a lock timeout, rounded up to whole seconds."""
    return max(1, -(-wait_ms // 1000))


def _each_limit(assignment: str) -> str:
    """Repeat an assignment for each `{name}` that limits the server's wait for a statement or within a transaction."""
    network = ", ".join(assignment.format(name=f"net_{kind}_timeout") for kind in ("read", "write"))
    kinds = ("", "readonly_", "write_")
    idle = ", ".join(assignment.format(name=f"idle_{kind}transaction_timeout") for kind in kinds)
    return f"{network} /*M! , {idle} */"  # only MariaDB executes /*M! */


def _logs_statements(connection: Any) -> bool:
    """Return whether the session's writes go to the binary log as statements."""
    with closing(connection.cursor()) as cursor:
        cursor.execute("SELECT @@log_bin AND @@sql_log_bin")
        if not cursor.fetchone()[0]:
            return False
        # MySQL has deprecated the variable. Unlike SELECT, SHOW also works without it.
        cursor.execute("SHOW SESSION VARIABLES LIKE 'binlog_format'")
        return [value for _, value in cursor.fetchall()] == ["STATEMENT"]


class MySQLConnector(DialectPart, ConnectorHooks):
    """`dialect.connector` for MySQL and MariaDB."""

    driver_always_sends_rollback: ClassVar[bool] = True
    drivers: ClassVar[tuple[str, ...]] = ("pymysql", "mysqldb", "asyncmy")
    insert_changes_settings: ClassVar[bool] = True
    # Since MariaDB 12, `read_only` is a word instead of a number.
    read_only_query: ClassVar[str | None] = "SELECT CONCAT(@@read_only) NOT IN ('0', 'OFF')"

    def recipe(self, db: DialectContext, *, is_async: bool) -> EngineRecipe | None:
        return connecting.recipe(db.url, self.dialect.name, is_async=is_async)

    def async_handler_recipe(self, db: DialectContext) -> EngineRecipe | None:
        return connecting.recipe(db.url, self.dialect.name, is_async=True, for_handlers=True)

    def allow_scripts(self, engine: Engine) -> None:
        event.listen(engine, "do_connect", connecting.ask_for_multi_statements)

    def check_callers_driver(self, conn: Connection) -> None:
        if conn.dialect.driver == "aiomysql" and not connecting.aiomysql_sends_bytes():
            raise UnsupportedDatabase(
                "The connection uses the driver aiomysql, which can't send bytes with the installed PyMySQL. Use "
                "mysql+asyncmy://, or pip install 'PyMySQL<1.2'."
            )

    def detect_dialect(self, connection: Any) -> str:
        cursor = connection.cursor()
        cursor.execute(f"SELECT VERSION(), {server.CHARSET}, @@sql_mode")
        version, charset, mode = cursor.fetchone()
        cursor.close()
        if charset != "utf8mb4":
            raise UnsupportedDatabase(
                f"This engine's connections use {charset}, which would corrupt some characters in payloads. Create "
                "the engine with ?charset=utf8mb4."
            )
        if "EMPTY_STRING_IS_NULL" in mode:
            raise UnsupportedDatabase(
                "This server's sql_mode has EMPTY_STRING_IS_NULL, which breaks Rowlock's statements in your "
                "transactions. Remove it from sql_mode."
            )
        dialect = server.dialect_of(version)
        if _logs_statements(connection):
            raise UnsupportedDatabase(
                "This server has binlog_format = STATEMENT, so it refuses all writes under READ COMMITTED, which "
                "Rowlock needs. Set binlog_format to ROW or MIXED."
            )
        return dialect

    def on_connect(self, connection: Any, db: DialectContext) -> None:
        cursor = connection.cursor()
        cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        cursor.execute(
            f"SET SESSION {_OF_ALL_SESSIONS}, {_OF_OWN_SESSIONS}, time_zone = '+00:00', "
            f"sql_mode = CONCAT({_STRICT}, ',NO_ENGINE_SUBSTITUTION', "
            # The application's engine has already chosen its quotes by this mode.
            "IF(FIND_IN_SET('ANSI_QUOTES', @@SESSION.sql_mode), ',ANSI_QUOTES', '')), "
            f"innodb_lock_wait_timeout = {_wait_s(db.wait_ms)}, {_each_limit(f'{{name}} = {SILENCE_S}')}"
        )
        cursor.close()

    def limit_lock_waits(self, connection: Any, db: DialectContext, wait_ms: int) -> None:
        cursor = connection.cursor()
        wait_s = _wait_s(wait_ms)
        cursor.execute(f"SET SESSION lock_wait_timeout = {wait_s}, innodb_lock_wait_timeout = {wait_s}")
        cursor.close()

    def after_begin(self, conn: Connection, db: DialectContext, *, own: bool) -> None:
        # MySQL has one limit for all idle sessions. Restoring it after each transaction would double the round trips.
        # So the server also closes this connection in its pool, which notices that at the next checkout.
        if self.dialect.name == "mysql" and OWN in conn.get_execution_options() and _LIMITED not in conn.info:
            conn.exec_driver_sql(f"SET SESSION wait_timeout = {SILENCE_S}, @rowlock_wait_timeout = {SILENCE_S}")
            conn.info[_LIMITED] = True

    def allow_idling(self, conn: Connection) -> None:
        if conn.info.pop(_LIMITED, False):
            conn.exec_driver_sql("SET SESSION wait_timeout = DEFAULT")

    @contextmanager
    def strict_writes(self, conn: Connection) -> Generator[None]:
        # Without strict mode, as on Amazon RDS, the server truncates long values and stores "?" for unknown characters.
        mode = conn.exec_driver_sql("SELECT @@SESSION.sql_mode").scalar_one()
        if "STRICT_" in mode:
            yield
            return
        set_mode = text("SET SESSION sql_mode = :mode")
        conn.exec_driver_sql(f"SET SESSION sql_mode = CONCAT({_STRICT}, ',', @@SESSION.sql_mode)")
        try:
            yield
        except BaseException:
            with suppress(SQLAlchemyError):  # the session is lost
                conn.execute(set_mode, {"mode": mode})
            raise
        conn.execute(set_mode, {"mode": mode})

    @contextmanager
    def table_lock_timeout(self, conn: Connection, db: DialectContext) -> Generator[None]:
        # The default is a day or more. Don't lower it for a caller's session, or commits could fail during a backup.
        conn.exec_driver_sql(f"SET SESSION lock_wait_timeout = {_wait_s(db.wait_ms)}")
        try:
            yield
        finally:
            if not conn.invalidated:
                conn.exec_driver_sql("SET SESSION lock_wait_timeout = DEFAULT")

    session_state: ClassVar[type[SessionState]] = MySQLSessionState

    restore_limits: ClassVar[str | None] = (
        f"SET {server.RESTORE_IDLE_TIMEOUT}, {_each_limit('{name} = @rowlock_{name}')}"
    )

    def limit_silence(self, seconds: int, *, local: bool, has_session_locks: bool = False) -> str:
        wait_s = seconds if has_session_locks or self.dialect.name == "mysql" else LONGEST_HOLD_S
        saved = f"{_each_limit('@rowlock_{name} = @@SESSION.{name}')}, " if local else ""
        return f"SET {saved}{server.set_idle_timeout(wait_s)}, {_each_limit(f'{{name}} = {seconds}')}"

    def on_handler_connect(self, connection: Any, db: DialectContext) -> None:
        cursor = connection.cursor()
        cursor.execute(f"{self.limit_silence(LONGEST_HOLD_S, local=False)}, {_OF_ALL_SESSIONS}")
        if self.driver_autocommits(getattr(connection, "driver_connection", connection)):
            # MySQL corrects its report only when the value changes. Otherwise each handler would need a login.
            cursor.execute("SET autocommit = 1")
            cursor.execute("SET autocommit = 0")
        cursor.close()

    def driver_autocommits(self, raw: Any) -> bool:
        return hasattr(raw, "get_autocommit") and bool(raw.get_autocommit())
