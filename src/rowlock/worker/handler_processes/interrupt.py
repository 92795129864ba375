"""Interrupt the handler on the main thread of a handler process, before its process is killed."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager


@contextmanager
def interrupt_after(seconds: float | None, error: Callable[[], Exception]) -> Generator[None]:
    """Raise an exception in the `with` block after some time. It works on the main thread, as in a handler process.

    The signal is SIGUSR1, as in Celery, so that the handler can use SIGALRM itself.

    Args:
        seconds: The time from the start of the block. None or 0 interrupts nothing.
        error: A function that returns the exception, such as its class.
    """
    if not seconds:
        yield
        return
    running = True

    def interrupt(*_: object) -> None:
        if running:
            raise error()

    signal.signal(signal.SIGUSR1, interrupt)
    timer = threading.Timer(seconds, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        running = False
        timer.cancel()
