"""A lock that a fork doesn't inherit."""

import os
import threading
from collections.abc import Callable
from functools import cache, wraps


class ProcessLock:
    """A `threading.RLock` for each process.

    If another thread holds a plain lock during a fork, it stays locked in the child forever. `os.register_at_fork`
    isn't enough, because uWSGI forks without calling those hooks.
    """

    def __init__(self) -> None:
        self._locks: dict[int, threading.RLock] = {}

    def __enter__(self) -> None:
        self._locks.setdefault(os.getpid(), threading.RLock()).acquire()

    def __exit__(self, *_: object) -> None:
        self._locks[os.getpid()].release()


def once(function: Callable[[], None]) -> Callable[[], None]:
    """Let a function run only once in this process. Other threads that call it meanwhile wait for it."""
    lock = ProcessLock()
    cached = cache(function)

    @wraps(function)
    def call() -> None:
        with lock:
            cached()

    return call
