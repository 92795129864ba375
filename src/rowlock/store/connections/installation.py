"""Check that a caller's connection points to the job's database.

Each installation of Rowlock's tables has a random id, which is compared. URLs aren't reliable: two can reach the same
database, and one can reach a different database later.
"""

import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from sqlalchemy.engine import URL, Connection, Engine

from rowlock.errors import NotMigrated, WrongDatabase
from rowlock.store import migrations
from rowlock.store.connections.database import Database
from rowlock.store.dialects import dialect_for
from rowlock.store.driver_errors import address_text
from rowlock.store.qualify import qualifying_tables

SEEN = "rowlock_installation"
"""The `Connection.info` key for the last check of each schema."""
TRUSTED = "rowlock_trusted"
"""The `Connection.info` key for a `Database` that was configured from this connection. It skips the id check."""


class _CachedCheck(NamedTuple):
    """The cached result of checking a connection, and the transaction in which it was checked."""

    transaction: weakref.ref[object]
    tables_id: object
    """Which tables the session saw, such as its current database. It is cheaper to read than the installation id."""
    installation: str


def is_same_installation(conn: Connection, db: Database) -> bool:
    """Return whether the connection's installation id matches the cached `db.installation`.

    It also prepares the caller's transaction for Rowlock's writes. Raises WrongDatabase for another kind of database.
    """
    if conn.info.get(TRUSTED) is db:
        db.dialect.connector.share_transaction(conn, db)
        return True
    if not _same_kind(conn, db):  # our dialect's SQL wouldn't run there
        raise _wrong_database_error(conn, db)
    db.dialect.connector.check_callers_driver(conn)
    return db.installation is not None and _has_same_id(conn, db)


def write_if_checked(conn: Connection, db: Database, write: Callable[[object], bool]) -> bool:
    """Call `write` with the `tables_id` with which this connection last passed the check. Return whether it wrote.

    If it doesn't, or fails, the next check starts afresh. The session or its schema may have changed.
    """
    by_schema: dict[str | None, _CachedCheck] = conn.info.get(SEEN, {})
    seen = by_schema.pop(db.schema, None)
    if seen is None or seen.installation != db.installation or not write(seen.tables_id):
        return False
    by_schema[db.schema] = seen
    return True


def require_same_database(conn: Connection, db: Database) -> None:
    """Verify that the connection points to `db`, bypassing the cache. Raises `WrongDatabase`."""
    conn.info.get(SEEN, {}).clear()
    if not _has_same_id(conn, db):
        raise _wrong_database_error(conn, db)


def leads_to(db: Database, engine: Engine, *, may_connect: bool = True) -> bool:
    """Return whether an application's engine is known to point to `db`. Another URL costs one connection, once."""
    if engine.url == db.url and db.url.database:
        return True
    known = db.per_process(_known_engines)
    with suppress(Exception), ExitStack() as stack:  # Rowlock doesn't support its database, or it can't connect
        if may_connect and engine not in known and _same_kind(engine, db):
            db.installation = db.installation or db.run(migrations.verify)
            # The application's pool may be exhausted, and an error on one of its connections could end a transaction.
            pool = engine.pool.recreate()
            stack.callback(pool.dispose)
            with Connection(engine, pool.connect()) as conn, qualifying_tables(conn, db):
                known[engine] = _has_same_id(conn, db)
    return known.get(engine, False)


def _known_engines(_db: Database) -> weakref.WeakKeyDictionary[Engine, bool]:
    return weakref.WeakKeyDictionary()


def _has_same_id(conn: Connection, db: Database) -> bool:
    try:
        return _installation(conn, db) == db.installation
    except NotMigrated:  # the caller's database has no tables; `db` is checked separately
        return False


def _installation(conn: Connection, db: Database) -> str:
    """Return the connection's installation id. Check once per transaction, because a session can switch schemas."""
    by_schema: dict[str | None, _CachedCheck] = conn.info.setdefault(SEEN, {})
    seen = by_schema.get(db.schema)
    transaction = conn.get_transaction()
    if seen is not None and transaction is not None and seen.transaction() is transaction:
        return seen.installation
    db.dialect.connector.share_transaction(conn, db)
    tables_id = db.dialect.enqueue.tables_id(conn, db)
    installation = seen.installation if seen and seen.tables_id == tables_id else migrations.verify(conn, db)
    transaction = conn.get_transaction()
    if transaction is not None:
        by_schema[db.schema] = _CachedCheck(weakref.ref(transaction), tables_id, installation)
    return installation


def _same_kind(conn: Connection | Engine, db: Database) -> bool:
    kinds = type(dialect_for(conn.engine.url)), type(db.dialect)
    return issubclass(*kinds) or issubclass(*reversed(kinds))  # mysql:// also works for MariaDB


def _wrong_database_error(conn: Connection, db: Database) -> WrongDatabase:
    url = conn.engine.url  # a plain driver's connection has no address
    return WrongDatabase(
        f"The connection ({_address(url) if url.database or url.host else url.drivername}) leads to another "
        f"database or schema than {db.name!r} ({_address(db.url, db.schema)}), so nothing was written. To fix this, "
        f"{db.wrong_database_advice}. If your sessions switch between schemas, set database.{db.name}.schema."
    )


def _address(url: URL, schema: str | None = None) -> str:
    """Return the database address for messages. Make SQLite paths absolute, because relative paths are ambiguous."""
    if not dialect_for(url).has_server and url.database and not url.database.startswith((":", "file:")):
        url = url.set(database=str(Path(url.database).absolute()))
    return address_text(url, schema)
