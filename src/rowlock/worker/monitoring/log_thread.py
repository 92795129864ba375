"""Write the log lines of a thread that must never wait for the log.

A log handler blocks if nobody reads its pipe, and so does every thread that then logs to it.
"""

import logging
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from rowlock.model.messages.log import log

FLUSH_S = 1.0
"""How long `stop` waits for the last lines."""


class LogThread:
    """A thread that calls the log handlers for the lines that `source` logs to Rowlock's logger."""

    def __init__(self, source: threading.Thread) -> None:
        self._source = source
        self._writes: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name="rowlock-log", daemon=True)

    def start(self) -> None:
        """Start the thread. Raises RuntimeError if the system refuses it."""
        self._thread.start()
        log.logger.filters.insert(0, self._divert)  # first, because the program's own filters can block, too

    def submit(self, write: Callable[[], None]) -> None:
        """Call a function that logs, without waiting for it."""
        self._writes.put(write)

    def stop(self) -> None:
        """Write the remaining lines, and end the thread."""
        log.logger.removeFilter(self._divert)
        self._writes.put(None)
        self._thread.join(FLUSH_S)

    def _divert(self, line: logging.LogRecord) -> bool:
        """Take over a line of the source. Return whether the calling thread writes the line itself."""
        if threading.current_thread() is not self._source:
            return True
        self.submit(partial(log.logger.handle, line))
        return False

    def _serve(self) -> None:
        while (write := self._writes.get()) is not None:
            with suppress(Exception):  # a broken log handler must not cost the later lines
                write()
