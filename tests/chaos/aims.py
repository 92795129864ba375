"""Faults at the places where they matter most. Random faults rarely hit a gap of one millisecond.

The run arms an aim by creating a file. A worker that reaches the place deletes the file, and only then fires. The run
disarms it by deleting the file, too. So both always agree on whether it has fired.
"""

from __future__ import annotations

import re
import signal
import sqlite3
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from rowlock.worker import fault_points

COMMIT = "commit"
"""The fault point "settling" between the end of a transactional handler with a lease and its commit."""
POINTS = (COMMIT, "claimed", "settling", "cursor-advanced", "renewer", "rescuer", "batches", "sweeper")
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
}
"""Statements that must commit together with an earlier one."""

_WITH_LEASE = {"transactional.thread", "transactional.async", "chaos_lease"}
handler: ContextVar[str | None] = ContextVar("handler", default=None)
"""The transactional handler that has run in this context."""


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


def cut_statements(should_cut: Callable[[str], bool]) -> None:
    """End the connection just before each statement of this process that `should_cut` chooses."""

    def before(cursor: Any, statement: str, *arguments: Any) -> None:
        if not should_cut(statement):
            return
        dialect = arguments[-1].dialect.name
        if dialect == "sqlite":
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode, error.sqlite_errorname = sqlite3.SQLITE_FULL, "SQLITE_FULL"
            raise error
        kill = "SELECT pg_terminate_backend(pg_backend_pid())" if dialect == "postgresql" else "KILL CONNECTION_ID()"
        with suppress(Exception):  # each driver has its own error for this
            cursor.execute(kill)

    for event in ("do_execute", "do_executemany", "do_execute_no_params"):
        sa.event.listen(sa.Engine, event, before)


class Aims:
    """A worker's side. It stops itself at the fault points in `own`, and cuts the statements in `shared`."""

    def __init__(self, own: Path, shared: Path) -> None:
        self._own, self._shared = own, shared
        self._points: Collection[str] = ()
        self._statements: Collection[str] = ()
        fault_points.hit = self._hit
        cut_statements(self._should_cut)

    def refresh(self) -> None:
        self._points = [path.name for path in self._own.iterdir()]
        self._statements = [path.name for path in self._shared.iterdir()]

    def _hit(self, point: str) -> None:
        aim = COMMIT if point == "settling" and handler.get() in _WITH_LEASE else point
        if aim in self._points and _take(self._own / aim):
            signal.raise_signal(signal.SIGSTOP)  # the run then kills the worker, or lets it go on

    def _should_cut(self, statement: str) -> bool:
        reached = (aim for aim in self._statements if re.match(STATEMENTS[aim], statement.lstrip(), re.DOTALL))
        return any(_take(self._shared / aim) for aim in reached)
