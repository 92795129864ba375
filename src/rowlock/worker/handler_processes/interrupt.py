"""Interrupt the handler on the main thread of a handler process, before its process is killed."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from datetime import timedelta

from rowlock.errors import SoftTimeout
from rowlock.model.helpers.frozen_errors import keeps_frozen_errors


@keeps_frozen_errors
@contextmanager
def soft_timeout(span: timedelta | None) -> Generator[Callable[[], None]]:
    """Raise `SoftTimeout` in the block after `span`. Yield a function that restarts the time.

    The signal is SIGUSR1, so that the handler can use SIGALRM itself.
    """
    if span is None:
        yield lambda: None
        return
    running = True
    thread = threading.get_ident()
    seconds = span.total_seconds()
    timers: list[threading.Timer] = []

    def interrupt(*_: object) -> None:
        if running:
            raise SoftTimeout(f"the handler exceeded its soft timeout of {seconds:g} s")

    def restart() -> None:
        for old in timers:
            old.cancel()
        if running:  # a thread that the handler has left behind may call this later
            timer = threading.Timer(seconds, signal.pthread_kill, (thread, signal.SIGUSR1))
            timer.daemon = True
            timers[:] = [timer]
            timer.start()

    signal.signal(signal.SIGUSR1, interrupt)
    restart()
    try:
        yield restart
    finally:
        running = False
        restart()
