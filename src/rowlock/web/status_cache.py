"""A recent diagnosis of all databases, for the overview."""

from __future__ import annotations

import math
import threading
from time import monotonic

from rowlock.admin.status import status
from rowlock.model.problems import MAX_WAIT, Problem
from rowlock.worker.application import AppView

REFRESH_S = 10
MAX_AGE_S = 60
WAIT_S = 1.0
"""How long a request waits if there is no recent diagnosis."""


class StatusCache:
    """A cache of all databases' problems.

    It is refreshed on demand in a thread, because the diagnosis is slow with many schemas or an unreachable database.
    """

    def __init__(self, app: AppView) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._problems: tuple[Problem, ...] = ()
        self._refreshed_at = -math.inf

    def problems(self) -> tuple[Problem, ...] | None:
        """Return the problems of all databases, or None if no diagnosis has finished recently."""
        with self._lock:
            if self._thread is None or (not self._thread.is_alive() and self._age_s > REFRESH_S):
                self._thread = threading.Thread(target=self._refresh, name="rowlock-status", daemon=True)
                self._thread.start()
            thread = self._thread
        if self._age_s > MAX_AGE_S:
            thread.join(WAIT_S)
        return None if self._age_s > MAX_AGE_S else self._problems

    @property
    def _age_s(self) -> float:
        return monotonic() - self._refreshed_at

    def _refresh(self) -> None:
        self._problems = status(self._app, None, MAX_WAIT).problems
        self._refreshed_at = monotonic()
