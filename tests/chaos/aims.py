"""Faults at the places where they matter most. Random faults rarely hit a gap of one millisecond.

The run arms an aim by creating a file. A worker that reaches the place deletes the file, and only then fires. The run
disarms it by deleting the file, too. So both always agree on whether it has fired.
"""

import re
import signal
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest.mock import patch

from sqlalchemy.pool import _ConnectionFairy

from rowlock.worker.runtime import fault_points

COMMIT = "commit"
"""The fault point "settling" between the end of a transactional handler with a lease and its commit."""
POINTS = (COMMIT, "claimed", "settling", "cursor-advanced", "renewer", "rescuer", "batches", "sweeper")
_CHECKPOINT = r"(WITH fenced .*)?INSERT INTO \S*rowlock_step\b"
STATEMENTS = {
    "result": r"INSERT .*rowlock_result",
    "failed attempt": r"INSERT .*rowlock_attempt",
    "new job": r"INSERT INTO \S*rowlock_job\b",
    "end of a batch": r"UPDATE \S*rowlock_batch SET .*ended_at",
    "debounce": r"(DELETE FROM|UPDATE) \S*rowlock_debounce",
    "schedule": r"UPDATE \S*rowlock_schedule\b",
    "rate": r"INSERT .*rowlock_rate",
    "dead letter": r"(INSERT INTO \S*chaos_dead_mail|DELETE FROM \S*chaos_mail)",
    "archive": r"(INSERT INTO \S*chaos_old_receipt|DELETE FROM \S*chaos_receipt)",
    "step book": _CHECKPOINT,
    "step parts": _CHECKPOINT,
    "taken signal": r"UPDATE \S*rowlock_signal SET status = 'taken'",
    "continuation": r"DELETE FROM \S*rowlock_step WHERE job_id = .* AND kind <>",
    "saga's phase": r"UPDATE .*\bSET compensation = ",
    "compensation's status": r"UPDATE \S*rowlock_step SET .*\bstarted_at\b.*\bname = ",
    "wake-up": r"UPDATE \S*rowlock_signal .*SET status = 'seen'",
}
"""Statements that must commit together with an earlier one."""

_WITH_LEASE = {"transactional.thread", "transactional.async", "chaos_lease"}
handler: ContextVar[str | None] = ContextVar("handler", default=None)
"""The transactional handler that has run in this context."""
step: ContextVar[str | None] = ContextVar("step", default=None)
"""The step that this context is taking. The aim "step NAME" cuts only its checkpoint."""


def arm(folder: Path, aims: Collection[str], seconds: float) -> list[str]:
    """Arm the aims until all have fired or the time is over. Return those that have fired."""
    for aim in aims:
        (folder / aim).touch()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and any((folder / aim).exists() for aim in aims):
        time.sleep(0.05)
    return [aim for aim in aims if not _take(folder / aim)]


def _take(path: Path) -> bool:
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    return True


class _Cursor:
    """A driver's cursor that calls `before` with each statement."""

    def __init__(self, cursor: Any, before: Callable[[Any, str], None]) -> None:
        self._wrapped, self._before = cursor, before

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def execute(self, statement: str, *arguments: Any, **options: Any) -> Any:
        self._before(self._wrapped, statement)
        return self._wrapped.execute(statement, *arguments, **options)

    def executemany(self, statement: str, *arguments: Any, **options: Any) -> Any:
        self._before(self._wrapped, statement)
        return self._wrapped.executemany(statement, *arguments, **options)


@contextmanager
def cut_statements(url: str, should_cut: Callable[[str], bool]) -> Iterator[None]:
    """End the connection just before each statement of this process that `should_cut` chooses.

    This wraps the cursors of pooled connections. With a listener, Rowlock would send all statements through SQLAlchemy,
    and the run wouldn't test what users run.
    """

    def before(cursor: Any, statement: str) -> None:
        if not should_cut(statement):
            return
        if url.startswith("sqlite"):
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
            raise error
        with suppress(Exception):  # each driver has its own error for this
            if url.startswith("postgres"):
                cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
            else:
                cursor.execute("ROLLBACK")  # on Galera, KILL would commit the open transaction
                cursor.execute("KILL CONNECTION_ID()")

    original = _ConnectionFairy.cursor
    with patch.object(_ConnectionFairy, "cursor", lambda *a, **k: _Cursor(original(*a, **k), before)):
        yield


class Aims:
    """A worker's side. It stops itself at the fault points in `own`, and chooses to cut the statements in `shared`."""

    def __init__(self, own: Path, shared: Path) -> None:
        self._own, self._shared = own, shared
        self._points: Collection[str] = ()
        self._statements: Collection[str] = ()
        fault_points.hit = self._hit

    def refresh(self) -> None:
        self._points = [path.name for path in self._own.iterdir()]
        self._statements = [path.name for path in self._shared.iterdir()]

    def _hit(self, point: str) -> None:
        aim = COMMIT if point == "settling" and handler.get() in _WITH_LEASE else point
        if aim in self._points and _take(self._own / aim):
            signal.raise_signal(signal.SIGSTOP)  # the run then kills the worker, or lets it go on

    def should_cut(self, statement: str) -> bool:
        reached = (aim for aim in self._statements if re.match(STATEMENTS[aim], statement.lstrip(), re.DOTALL))
        chosen = (aim for aim in reached if STATEMENTS[aim] != _CHECKPOINT or aim == f"step {step.get()}")
        return any(_take(self._shared / aim) for aim in chosen)
