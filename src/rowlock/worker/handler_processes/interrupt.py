"""Interrupt the handler on the main thread of a handler process, before its process is killed."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager


@contextmanager
def interrupt_after(seconds: float | None, error: Callable[[], Exception]) -> Generator[Callable[[], None]]:
    """Raise an exception in the `with` block after some time. It works on the main thread, as in a handler process.

    The signal is SIGUSR1, as in Celery, so that the handler can use SIGALRM itself.

    Args:
        seconds: The time from the start of the block. None or 0 interrupts nothing.
        error: A function that returns the exception, such as its class.

    Yields:
        A function that restarts the time.
    """
    if not seconds:
        yield lambda: None
        return
    running, thread = True, threading.get_ident()
    timers: list[threading.Timer] = []

    def interrupt(*_: object) -> None:
        if running:
            raise error()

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
