"""A read that runs on a thread, so that a scrape gets the previous result if it is slow."""

import threading
from collections.abc import Callable
from contextlib import suppress
from math import inf
from time import monotonic

FRESH_S = 15.0
"""How long a result is cached."""
TIMEOUT_S = 3.0
"""How long a scrape waits for new results."""
RETRY_S = 60.0
"""The least time between the start of a hung read and the next one, because each keeps a connection."""


class CachedRead[T]:
    """The latest result of `read`. It stays valid until a later read ends, or has been running for `hung_s`.

    Its age doesn't count, because that depends on the time between two scrapes.
    """

    def __init__(self, read: Callable[[], T | None], *, hung_s: float) -> None:
        self._read = read
        self._hung_s = hung_s
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._result: T | None = None
        self._began_at = -inf
        self._ended_at = -inf
        self._result_began_at = -inf

    def refresh(self) -> None:
        """Start a read, unless the result is fresh or a read is under way."""
        with self._lock:
            now = monotonic()
            if now - self._ended_at <= FRESH_S:
                return
            if self._began_at > self._result_began_at:  # the latest read hasn't ended
                running_s = now - self._began_at
                if running_s >= self._hung_s:
                    self._result = None
                if running_s < max(self._hung_s, RETRY_S):
                    return
            thread = threading.Thread(target=self._run, args=(now,), name="rowlock-backlog", daemon=True)
            with suppress(RuntimeError):  # can't start a thread; the next scrape tries again
                thread.start()
                self._thread = thread
                self._began_at = now

    def result(self, scraped_at: float) -> T | None:
        """Wait briefly for a read that has just started. Return the latest result, or None if there is no valid one."""
        if self._thread is not None:
            self._thread.join(max(0.0, min(self._began_at, scraped_at) + TIMEOUT_S - monotonic()))
        return self._result

    def _run(self, began_at: float) -> None:
        result = self._read()
        with self._lock:
            if began_at > self._result_began_at:  # a hung read can end after its successor
                self._result = result
                self._result_began_at = began_at
                self._ended_at = monotonic()
