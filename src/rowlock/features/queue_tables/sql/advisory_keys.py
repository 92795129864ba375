"""Advisory locks of a database session."""

from typing import Any

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.store.sql_context import SqlContext


def try_key(conn: Connection, db: SqlContext, key: str) -> bool:
    """Try to take an advisory lock. Return False if any session holds it, including this one."""
    name = table_dialect(db).key_name(conn, key)
    names: list[Any] = conn.info.setdefault(HELD_LOCKS_KEY, [])
    # The server would grant a lock twice to one session, which could then claim two records of one key (C6).
    if name in names or not table_dialect(db).try_key(conn, name):
        return False
    names.append(name)
    return True


def release_last_keys(conn: Connection, db: SqlContext, count: int = 1) -> None:
    """Release the `count` most recently acquired advisory locks."""
    for _ in range(count):
        if not table_dialect(db).free_key(conn, conn.info[HELD_LOCKS_KEY].pop()):
            conn.info[IN_DOUBT_KEY] = True


def release_keys(conn: Connection, db: SqlContext) -> bool:
    """Release all of the session's advisory locks. Return False if the server didn't confirm every release."""
    names: list[Any] = conn.info.pop(HELD_LOCKS_KEY, [])
    is_confirmed = IN_DOUBT_KEY not in conn.info
    for name in reversed(names):
        is_confirmed = table_dialect(db).free_key(conn, name) and is_confirmed
    if names:
        conn.commit()
    return is_confirmed


HELD_LOCKS_KEY = "rowlock_keys"
"""The `Connection.info` key for the list of advisory locks that the session holds."""


IN_DOUBT_KEY = "rowlock_in_doubt"
"""The `info` key that is set if the server didn't confirm a lock release. The connection must then be closed."""
