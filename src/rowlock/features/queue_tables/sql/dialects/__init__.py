"""One module for each kind of database. Each implements the hooks of `base.TableDialect`."""

from rowlock.features.queue_tables.sql.dialects.base import TableDialect
from rowlock.features.queue_tables.sql.dialects.mysql import MySQLTables
from rowlock.features.queue_tables.sql.dialects.postgresql import PostgreSQLTables
from rowlock.features.queue_tables.sql.dialects.sqlite import SQLiteTables
from rowlock.store.dialects import dialect_named
from rowlock.store.sql_context import SqlContext

_BY_NAME: dict[str, TableDialect] = {
    "postgresql": PostgreSQLTables(),
    "citus": PostgreSQLTables(),
    "mysql": MySQLTables(dialect_named("mysql")),
    "mariadb": MySQLTables(dialect_named("mariadb")),
    "sqlite": SQLiteTables(),
}


def table_dialect(db: SqlContext) -> TableDialect:
    """Return the database's `TableDialect`. Don't cache the result: MariaDB is only detected on first connect."""
    return _BY_NAME[db.dialect.name]
