"""Find out whether a pooler gives each transaction another database session."""

from contextlib import ExitStack

from rowlock.features.queue_tables.sql.dialects import table_dialect
from rowlock.store.connections.database import Database

MAX_PROBES = 8
"""How many more connections are opened to see whether one of them gets the first one's session."""


def changes_sessions(db: Database) -> bool:
    """Return whether two connections can share a database session, so that its locks don't protect anything."""
    with ExitStack() as stack:
        stack.callback(db.close)  # the worker has no other use for these connections
        first = stack.enter_context(db.engine().connect())
        first_session_id = table_dialect(db).session_id(first)
        for _ in range(MAX_PROBES):
            other = stack.enter_context(db.engine().connect())
            other.exec_driver_sql("BEGIN")  # pin this backend, so the next connection gets a different one
            stack.callback(other.exec_driver_sql, "COMMIT")
            if table_dialect(db).session_id(other) == first_session_id:
                return True
        return False
