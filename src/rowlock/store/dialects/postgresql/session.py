"""Read PostgreSQL's startup parameters, and apply session settings."""

from contextlib import closing
from operator import methodcaller
from typing import Any, NamedTuple

from rowlock.store.dialects.context import DialectContext


class StartupParameters(NamedTuple):
    """The parameters that the server sends on connect. The driver caches them, so reading takes no round trip."""

    session: int
    """The backend PID. A pooler reports a fake one."""
    version: str
    cockroach: bool


def startup_parameters(connection: Any) -> StartupParameters:
    """Return the startup parameters of a psycopg, psycopg2 or asyncpg connection."""
    raw = getattr(connection, "driver_connection", connection)
    if hasattr(raw, "get_server_pid"):
        reported = raw.get_settings()
        return StartupParameters(raw.get_server_pid(), reported.server_version, hasattr(reported, "crdb_version"))
    reported = raw.info.parameter_status
    return StartupParameters(raw.info.backend_pid, reported("server_version"), bool(reported("crdb_version")))


def set_in_session(connection: Any, db: DialectContext, settings: str) -> None:
    """Run a SELECT that changes session settings. Behind a pooler, change nothing and set `db.pooler`.

    One statement both detects the pooler and applies the settings, so a shared session is never changed.
    """
    if not db.pooler:
        statement = f"{settings} WHERE pg_backend_pid() = {startup_parameters(connection).session}"
        db.note_pooler(detected=not returns_row(connection, statement))
    if db.pooler:
        disable_prepared_statements(connection)  # the pooler switches sessions


def use_utf8(connection: Any, db: DialectContext) -> None:
    """Let an engine with another client encoding send all characters to a UTF-8 database. asyncpg always does that."""
    raw = getattr(connection, "driver_connection", connection)
    if db.pooler or hasattr(raw, "get_server_pid"):
        return
    reported = raw.info.parameter_status
    if reported("server_encoding") != "UTF8" or reported("client_encoding") == "UTF8":
        return
    if hasattr(raw, "set_client_encoding"):  # psycopg2 wouldn't notice a SET
        connection.commit()  # its method rolls back
        raw.set_client_encoding("UTF8")
    else:
        returns_row(connection, "SELECT set_config('client_encoding', 'UTF8', false)")


def disable_prepared_statements(connection: Any) -> None:
    """Stop the driver from reusing prepared statements on this connection."""
    raw = getattr(connection, "driver_connection", connection)
    if hasattr(raw, "prepare_threshold"):
        raw.prepare_threshold = None
    elif hasattr(raw, "get_server_pid"):
        # Disable asyncpg's named prepared statements and caches. No public option does that on an open connection.
        raw._stmt_cache.set_max_size(0)  # noqa: SLF001
        raw._stmt_cache_enabled = False  # noqa: SLF001
        connection._prepared_statement_cache = None  # noqa: SLF001
        connection._prepared_statement_name_func = lambda: ""  # noqa: SLF001


def returns_row(connection: Any, statement: str) -> bool:
    """Run a SELECT on a DBAPI connection, and return whether it has a row. It leaves no prepared statement behind."""
    if hasattr(getattr(connection, "driver_connection", connection), "get_server_pid"):
        return connection.run_async(methodcaller("execute", statement)) != "SELECT 0"
    with closing(connection.cursor()) as cursor:
        cursor.execute(statement)
        return cursor.fetchone() is not None
