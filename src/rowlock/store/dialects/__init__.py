"""One folder for each kind of database. Each implements the hooks of `base.Dialect`."""

from sqlalchemy.engine import URL

from rowlock.errors import UnsupportedDatabase
from rowlock.store.dialects.base import Dialect
from rowlock.store.dialects.citus.dialect import Citus
from rowlock.store.dialects.mysql.dialect import MySQL
from rowlock.store.dialects.mysql.mariadb import MariaDB
from rowlock.store.dialects.postgresql.dialect import PostgreSQL
from rowlock.store.dialects.sqlite.dialect import SQLite

DIALECTS: dict[str, Dialect] = {d.name: d for d in (PostgreSQL(), Citus(), MySQL(), MariaDB(), SQLite())}


def dialect_for(url: URL) -> Dialect:
    """Return the hooks for a URL's kind of database. Raises `UnsupportedDatabase`."""
    name = url.get_backend_name()
    if name not in DIALECTS or name == Citus.name:  # Citus is detected, and SQLAlchemy has no such scheme
        raise UnsupportedDatabase(
            f"Rowlock doesn't support the database {name!r}. Use a URL that starts with sqlite://, postgresql://, "
            "mysql:// or mariadb://."
        )
    return DIALECTS[name]
