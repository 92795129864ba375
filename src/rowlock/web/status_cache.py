"""A recent diagnosis of all databases, for the overview."""

import math
import threading
from time import monotonic

from rowlock.admin.status import Status, status
from rowlock.model.admin.problems import MAX_WAIT
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.row_format import MAX_CHECKED
from rowlock.worker.setup.app_view import AppView

REFRESH_AFTER_S = 10
MAX_AGE_S = 60
WAIT_S = 0.7
"""How long a request waits for a new diagnosis if there is no recent one. It counts from the request's start."""


class StatusCache:
    """A cache of all databases' problems.

    It is refreshed on demand in a thread, because the diagnosis is slow with many schemas or an unreachable database.
    """

    def __init__(self, app: AppView) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._status: Status | None = None
        self._started_at = self._refreshed_at = self._changed_at = -math.inf

    def get(self, spent_s: float = 0) -> Status | None:
        """Return the status of all databases, or None if no diagnosis has finished recently.

        `spent_s` is how long the request has taken so far.
        """
        with self._lock:
            is_stale = self._age_s > MAX_AGE_S or self._started_at < self._changed_at
            if self._thread is None or (not self._thread.is_alive() and (is_stale or self._age_s > REFRESH_AFTER_S)):
                self._thread = threading.Thread(target=self._refresh, name="rowlock-status", daemon=True)
                self._thread.start()
            thread = self._thread
        if is_stale:
            thread.join(max(WAIT_S - spent_s, 0))
        return None if self._age_s > MAX_AGE_S else self._status

    def expire(self) -> None:
        """Make the next request start a new diagnosis, because an operator has changed something."""
        self._changed_at = monotonic()

    @property
    def _age_s(self) -> float:
        return monotonic() - self._refreshed_at

    def _refresh(self) -> None:
        started = monotonic()
        self._status = status(self._app, None, MAX_WAIT, MAX_CHECKED, MAX_ROWS)
        self._refreshed_at = monotonic()
        self._started_at = started
