"""Keep a test with `connection=` from committing the deletion of real jobs.

The kit empties Rowlock's tables inside the test's transaction. That harms no live worker's jobs unless the transaction
commits, so the kit refuses the commit, and not the test.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from sqlalchemy import Connection

from rowlock.errors import KitError
from rowlock.store.dialects.catalog import CatalogHooks
from rowlock.store.driver import connection_events

_LEADING_COMMENTS = r"(?:\s|/\*.*?\*/|(?:--|\#)[^\n]*)*+"


def refuse_commits(conn: Connection, catalog: CatalogHooks, reason: str) -> Callable[[], None]:
    """Make commits on `conn` raise `KitError`, with `reason`. Return a function that allows them again."""
    committing = re.compile(rf"{_LEADING_COMMENTS}(?:{catalog.committing_statements})\b", re.IGNORECASE | re.DOTALL)
    message = f"This would commit the test's transaction. {reason}"
    newer_savepoints: set[str] = set()

    def refuse_commit(_conn: Connection) -> None:
        conn.connection.rollback()  # after a failed commit, SQLAlchemy would leave the transaction open in the pool
        raise KitError(message)

    def check_statement(_conn: Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if committing.match(statement):
            raise KitError(message)
        if statement.startswith("SAVEPOINT "):  # SQLAlchemy's event for this comes before it has chosen the name
            newer_savepoints.add(statement.removeprefix("SAVEPOINT "))

    def check_release(_conn: Connection, name: str, _context: None) -> None:
        if name not in newer_savepoints:  # on SQLite, releasing the outermost savepoint commits
            raise KitError(message)

    catalog.make_commit_fail(conn, message)  # SQLAlchemy's events don't see a commit on the driver's connection
    listeners = ExitStack()
    listeners.callback(connection_events.listen(conn, "commit", refuse_commit))
    listeners.callback(connection_events.listen(conn, "before_cursor_execute", check_statement))
    listeners.callback(connection_events.listen(conn, "release_savepoint", check_release))
    return listeners.close
