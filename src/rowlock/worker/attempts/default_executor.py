"""The default executor of the loops that Rowlock creates. It gives each attempt its own threads.

asyncio shares a few threads among all callers of `asyncio.to_thread`, which one job's hung calls would fill. Calls
outside of an attempt run as usual.
"""

import asyncio
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, override
from weakref import WeakKeyDictionary

from rowlock.model.messages.log import log
from rowlock.worker.attempts.stray_tasks import TaskOwner, current
from rowlock.worker.runtime.threads import Threads

MAX_THREADS = min(32, (os.cpu_count() or 1) + 4)
"""How many calls of one attempt run at once. asyncio allows as many for a whole loop."""
FINISH_S = 4.0
"""How long the end of the loop waits for the calls that succeeded jobs have left in the background."""


def install(loop: asyncio.AbstractEventLoop) -> None:
    """Set the default executor of a new loop. One that the application sets later replaces it."""
    loop.set_default_executor(_Executor(loop))


class _Executor(ThreadPoolExecutor):  # asyncio accepts no other base class
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._of_attempts = Threads(loop, sys.maxsize, "call")  # the slots and `MAX_THREADS` limit them
        self._by_attempt = WeakKeyDictionary[TaskOwner, _AttemptThreads]()

    @override
    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        attempt = current.get()
        if attempt is None or attempt.ended is not None:
            return super().submit(function, *args, **kwargs)
        if attempt not in self._by_attempt:
            self._by_attempt[attempt] = _AttemptThreads(self._of_attempts)
        return self._by_attempt[attempt].submit(partial(function, *args, **kwargs))

    @override
    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if wait:
            self._wait_for_calls()
        self._of_attempts.close(0.0)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def _wait_for_calls(self) -> None:
        """Wait up to `FINISH_S`. asyncio calls this on another thread, so the loop still starts the waiting calls."""
        until = time.monotonic() + FINISH_S
        while self._of_attempts.busy and time.monotonic() < until:
            time.sleep(0.01)
        if self._of_attempts.busy:
            log.warning("the worker ends, although calls that jobs have started on threads are still running")


class _AttemptThreads:
    """The threads of one attempt. Use it only on the event loop."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._waiting: deque[_Call] = deque()
        self._running = 0

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        """Run a function when one of the threads is free, unless its future is cancelled by then."""
        call = _Call(function, self._on_end)
        self._waiting.append(call)
        self._start_next()
        return call.future

    def _start_next(self) -> None:
        while self._waiting and self._running < MAX_THREADS:
            call = self._waiting.popleft()
            if not call.future.set_running_or_notify_cancel():
                continue
            if self._threads.submit(call):
                self._running += 1
            else:
                call.future.set_exception(RuntimeError("The system can't start another thread. Try again later."))

    def _on_end(self) -> None:
        self._running -= 1
        self._start_next()


class _Call:
    """One call, as work for `Threads`."""

    def __init__(self, function: Callable[[], Any], on_end: Callable[[], None]) -> None:
        self.future: Future[Any] = Future()
        self._function = function
        self._on_end = on_end

    def in_thread(self) -> None:
        try:
            self.future.set_result(self._function())
        except BaseException as error:  # noqa: BLE001 - the handler gets it
            self.future.set_exception(error)

    def finish_on_loop(self) -> None:
        self._on_end()
