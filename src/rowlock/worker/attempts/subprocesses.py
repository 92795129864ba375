"""Recognize a handler's subprocess that the worker's shutdown signal has ended.

systemd and Ctrl+C signal every process. The handler can see its subprocess die before the worker sees its own signal.
"""

import asyncio
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor
from subprocess import CalledProcessError

SIGNAL_WAIT_S = 1.0
"""How much later than its subprocess a worker may learn of the shutdown."""
POLL_S = 0.01


def died_of_signal(error: BaseException) -> bool:
    """Return whether the error says that SIGTERM or SIGINT may have ended a subprocess."""
    if isinstance(error, CalledProcessError):  # shells and the JVM report a signal as 128 + its number
        return any(error.returncode in (-number, 128 + number) for number in (signal.SIGTERM, signal.SIGINT))
    return isinstance(error, BrokenExecutor)


def wait_for_shutdown(error: BaseException, is_stopping: Callable[[], bool]) -> None:
    """If a subprocess has died of a signal, wait briefly until `is_stopping` returns True."""
    for seconds in _pauses(error, is_stopping):
        time.sleep(seconds)


async def await_shutdown(error: BaseException, is_stopping: Callable[[], bool]) -> None:
    """`wait_for_shutdown` for async code."""
    for seconds in _pauses(error, is_stopping):
        await asyncio.sleep(seconds)


def _pauses(error: BaseException, is_stopping: Callable[[], bool]) -> Iterator[float]:
    # This polls, because a signal handler can safely set only a flag.
    until = time.monotonic() + SIGNAL_WAIT_S
    while died_of_signal(error) and not is_stopping() and time.monotonic() < until:
        yield POLL_S
