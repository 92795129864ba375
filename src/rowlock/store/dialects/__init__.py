"""One folder for each kind of database. Each implements the hooks of `base.Dialect`."""

from functools import cache

from sqlalchemy.engine import URL

from rowlock.errors import UnsupportedDatabase
from rowlock.store.dialects.base import Dialect
lazy from rowlock.store.dialects.citus.dialect import Citus
lazy from rowlock.store.dialects.mysql.dialect import MySQL
lazy from rowlock.store.dialects.mysql.mariadb import MariaDB
lazy from rowlock.store.dialects.postgresql.dialect import PostgreSQL
lazy from rowlock.store.dialects.sqlite.dialect import SQLite


@cache
def dialect_named(name: str) -> Dialect:
    """Return the hooks of one kind of database, and load no other's. Raises `UnsupportedDatabase`."""
    match name:
        case "postgresql":
            return PostgreSQL()
        case "citus":
            return Citus()
        case "mysql":
            return MySQL()
        case "mariadb":
            return MariaDB()
        case "sqlite":
            return SQLite()
        case _:
            raise _unsupported(name)


def dialect_for(url: URL) -> Dialect:
    """Return the hooks for a URL's kind of database. Raises `UnsupportedDatabase`."""
    name = url.get_backend_name()
    if name == "citus":  # Citus is detected, and SQLAlchemy has no such scheme
        raise _unsupported(name)
    return dialect_named(name)


def _unsupported(name: str) -> UnsupportedDatabase:
    return UnsupportedDatabase(
        f"Rowlock doesn't support the database {name!r}. Use a URL that starts with sqlite://, postgresql://, "
        "mysql:// or mariadb://."
    )
