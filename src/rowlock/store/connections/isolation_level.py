"""Find an isolation level on which the application's code may rely, and which handlers' transactions don't have.

Handlers run at READ COMMITTED. At a stricter level, a lease renewal would keep them from settling their job, and a
correct `with_for_update()` would fail whenever it has to wait.
"""

from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine

from rowlock.store.connections import engines
from rowlock.store.connections.database import Database
from rowlock.store.connections.targets import Target, given_engines
from rowlock.store.driver_errors import translate_errors
from rowlock.store.sql_context import SqlContext

STRICTER_LEVELS = ("REPEATABLE READ", "SERIALIZABLE")

_dropped_levels: WeakKeyDictionary[SqlContext, str | None] = WeakKeyDictionary()


def declared_level(db: Database) -> str | None:
    """Return the stricter level that one of the application's engines was given, if any. This runs no query."""
    levels = map(_level_of_engine, given_engines(db.target)) if _sets_own_level(db) else ()
    return next((level for level in levels if level in STRICTER_LEVELS), None)


def dropped_level(db: Database) -> str | None:
    """Return the stricter level of the application's transactions, if any. The first call may connect.

    A URL, a listener, a role or the server can set the level, too, so this asks a connection.
    """
    main = db.main or db
    if main not in _dropped_levels:
        _dropped_levels[main] = declared_level(db) or _default_level(db)
    return _dropped_levels[main]


def is_known(db: Database) -> bool:
    """Return whether `dropped_level` returns without a query."""
    return (db.main or db) in _dropped_levels


def refusal(db: Database, level: str, who: str) -> str:
    """Return the message that refuses the handlers or the step that `who` names."""
    return (
        f"Your connections to database {db.declared_name!r} use {level}, but {who} would run at READ COMMITTED, and "
        "could lose updates. Use with_for_update() to lock each row that a handler reads and then changes. Then pass "
        'engine.execution_options(isolation_level="READ COMMITTED") to App. In Flask, set the config key '
        "ROWLOCK_DATABASE_URL to that, in an application context, before Rowlock's init_app."
    )


def _sets_own_level(db: Database) -> bool:
    """Return False for SQLite, which has one writer, and if handlers run on Django's or a test's connection."""
    return db.dialect.has_server and db.orm is None and db.has_own_connections


def _level_of_engine(engine: Engine) -> str | None:
    # Only this private attribute tells the argument of `create_engine` from the server's default.
    at_creation = getattr(engine.dialect, "_on_connect_isolation_level", None)
    level = engine.get_execution_options().get("isolation_level", at_creation)
    return level and level.replace("_", " ").upper()  # SQLAlchemy also accepts "repeatable_read"


def _default_level(db: Database) -> str | None:
    """Return the stricter level of the connections for which no engine names one. Nobody chose the factory setting."""
    if not _sets_own_level(db):
        return None
    for target in given_engines(db.target) or [db.target]:
        if isinstance(target, Engine) and _level_of_engine(target):
            continue
        level = _level_of_connection(db, target)
        if level in STRICTER_LEVELS and level != db.dialect.factory_isolation_level:
            return level
    return None


def _level_of_connection(db: Database, target: Target) -> str:
    engine = engines.plain_engine(db, target)
    try:
        with translate_errors(db), engine.connect() as conn:
            if isinstance(target, Engine):
                _run_begin_listeners(target, conn)
            return conn.get_isolation_level()
    finally:
        engine.dispose()


def _run_begin_listeners(given: Engine, conn: Connection) -> None:
    """Begin as the application's engine would. Rowlock's own engines only have the listeners of its pool."""
    try:
        given.dispatch.begin(conn)
    except Exception:  # noqa: BLE001 - a listener may need a request, and a worker must start without one
        conn.rollback()
