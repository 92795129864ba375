"""Collects how far handlers are, so that they needn't wait until it is written."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from rowlock.features.progress.sql import Report, write
from rowlock.worker.clock import monotonic

if TYPE_CHECKING:
    from rowlock.model.progress import Progress
    from rowlock.store.database import Database

PACE_S = 0.95
"""The time between two writes. The thread that renews leases looks once a second, or more often."""


class ProgressReports:
    """The last word of each attempt that isn't written yet. Any thread can use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, Report] = {}
        """By token."""
        self._written_at = float("-inf")

    def tell(self, id: int, token: str, progress: Progress) -> None:
        """Have an attempt's word written, in place of its last one."""
        with self._lock:
            self._waiting[token] = Report(id, token, progress)

    @property
    def due(self) -> bool:
        """Whether there is something to write, and the last write was a second ago."""
        return bool(self._waiting) and monotonic() - self._written_at >= PACE_S

    async def write(self, db: Database) -> None:
        """Write what waits. If that fails, it goes on waiting, unless there is a newer word by then."""
        with self._lock:
            taken, self._waiting = self._waiting, {}
        if not taken:
            return
        self._written_at = monotonic()
        try:
            await db.arun(write, list(taken.values()))
        except BaseException:
            with self._lock:
                self._waiting = taken | self._waiting
            raise
