"""Count this process's threads that wait for SQLite's write lock.

SQLite doesn't expose waiters, so this counts write statements in progress. While the test holds the write lock,
each of them must be waiting.
"""

import threading
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy.engine import Connection, Engine, ExceptionContext

_WRITES = ("BEGIN IMMEDIATE", "BEGIN EXCLUSIVE", "INSERT", "UPDATE", "DELETE", "REPLACE", "CREATE", "DROP")
_in_flight: dict[int, str] = {}  # thread -> file; a thread runs one statement at a time
_lock = threading.Lock()


def _before(connection: Connection, cursor: Any, statement: str, *others: Any) -> None:
    if connection.dialect.name == "sqlite" and statement.lstrip().upper().startswith(_WRITES):
        with _lock:
            _in_flight[threading.get_ident()] = str(connection.engine.url.database)


def _after(*_: Any) -> None:
    with _lock:
        _in_flight.pop(threading.get_ident(), None)


def _failed(context: ExceptionContext) -> None:
    _after()


_LISTENERS = {"before_cursor_execute": _before, "after_cursor_execute": _after, "handle_error": _failed}


def watch() -> None:
    """Start counting on all engines of this process. Idempotent."""
    if not sa.event.contains(Engine, "before_cursor_execute", _before):
        for name, listener in _LISTENERS.items():
            sa.event.listen(Engine, name, listener)


def unwatch() -> None:
    """Stop counting. With listeners, later tests wouldn't send their statements as production does."""
    if sa.event.contains(Engine, "before_cursor_execute", _before):
        for name, listener in _LISTENERS.items():
            sa.event.remove(Engine, name, listener)


def waiting_on(path: Path) -> int:
    """Count the threads with a write in progress on this file. The caller holds the write lock."""
    me = threading.get_ident()
    with _lock:
        return sum(1 for thread, file in _in_flight.items() if file == str(path) and thread != me)
