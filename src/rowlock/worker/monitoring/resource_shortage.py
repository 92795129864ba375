"""Reports that the system has run out of threads, processes, file descriptors or memory."""

import asyncio
import errno
import os
from contextvars import Context

from rowlock.model.messages.log import log
from rowlock.worker.monitoring.health import Health, LoopHeartbeat

RECOVERED_AFTER_S = 2.0
"""A shortage is over when nothing has failed for this long. Retries are more frequent."""
_NUMBERS = frozenset({errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_NO_THREAD = "can't start new thread"  # CPython raises a plain RuntimeError


def shortage_of(error: BaseException) -> str | None:
    """Return what the system ran out of, or None if the error has another cause."""
    if isinstance(error, OSError) and error.errno in _NUMBERS:
        return os.strerror(error.errno)
    if isinstance(error, RuntimeError) and error.args == (_NO_THREAD,):
        return _NO_THREAD
    return "out of memory" if isinstance(error, MemoryError) else None


class Shortage:
    """Reports resource shortages as `resources` in the worker's health. Use it only on the event loop."""

    def __init__(self, health: Health) -> None:
        self._health = health
        self._timer: asyncio.TimerHandle | None = None

    def report(self, error: BaseException) -> None:
        """Report a failed start of a thread or process. Only the first of a series is logged."""
        message = f"the system is out of resources ({shortage_of(error) or error})"
        beat = self._health.beat("resources", float("inf"))
        beat.failed(message)
        if self._timer is None:
            log.warning(
                "%s. Jobs that can't start are requeued without using an attempt. Lower the concurrency, or raise the "
                "system's limits.",
                message,
            )
        else:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(RECOVERED_AFTER_S, self._end, beat, context=Context())

    def _end(self, beat: LoopHeartbeat) -> None:
        self._timer = None
        beat.ok()
        log.info("the system has enough resources again")
