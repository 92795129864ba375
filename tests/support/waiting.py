"""Wait for conditions with a timeout. Tests use these helpers instead of sleeping."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable

BOUND = 20.0  # seconds; generous, because a successful wait returns early


class TookTooLong(AssertionError):
    """A condition didn't become true before the timeout."""


def wait_until[T](predicate: Callable[[], T], timeout: float = BOUND, what: str | Callable[[], str] = "") -> T:
    """Poll `predicate` until it is truthy and return its value. `what` is for the timeout message."""
    start = time.monotonic()
    while not (answer := predicate()):
        if time.monotonic() > start + timeout:
            raise TookTooLong(_sentence(predicate, answer, timeout, what))
        time.sleep(_pause(start))
    return answer


async def wait_until_async[T](
    predicate: Callable[[], T | Awaitable[T]], timeout: float = BOUND, what: str | Callable[[], str] = ""
) -> T:
    """`wait_until` on an event loop; the predicate may be a plain function or a coroutine function."""
    start = time.monotonic()
    while True:
        asked_at = time.monotonic()
        answer = predicate()
        blocked_s = time.monotonic() - asked_at
        if isinstance(answer, Awaitable):
            answer = await answer
        if answer:
            return answer
        if time.monotonic() > start + timeout:
            raise TookTooLong(_sentence(predicate, answer, timeout, what))
        # A plain predicate stops a worker on this loop, and may even wait for its locks. Leave it half of the time.
        await asyncio.sleep(max(_pause(start), blocked_s))


def _pause(start: float) -> float:
    """Poll less often during a long wait. Many predicates are queries, which take the CPU from what they wait for."""
    return min(0.05, 0.005 + (time.monotonic() - start) / 20)


def _sentence(predicate: object, answer: object, timeout: float, what: str | Callable[[], str]) -> str:
    text = what() if callable(what) else what
    return (
        f"not within {timeout:g} s: {text or getattr(predicate, '__qualname__', predicate)} (last answer: {answer!r})"
    )


class Signal:
    """An event with an optional value that works across threads and loops."""

    def __init__(self, name: str = "signal") -> None:
        self.name = name
        self.value: object = None
        self._event = threading.Event()

    def set(self, value: object = None) -> None:
        self.value = value
        self._event.set()

    def clear(self) -> None:
        self._event.clear()

    @property
    def is_set(self) -> bool:
        return self._event.is_set()

    def wait(self, timeout: float = BOUND) -> object:
        if not self._event.wait(timeout):
            raise TookTooLong(f"not within {timeout:g} s: {self.name}")
        return self.value

    async def wait_async(self, timeout: float = BOUND) -> object:
        await wait_until_async(self._event.is_set, timeout, self.name)
        return self.value


class Signals:
    """Named signals, made when first asked for: `signals["started"].set()`."""

    def __init__(self) -> None:
        self._signals: dict[str, Signal] = {}
        self._lock = threading.Lock()

    def __getitem__(self, name: str) -> Signal:
        with self._lock:
            return self._signals.setdefault(name, Signal(name))


def barrier(parties: int, timeout: float = BOUND) -> threading.Barrier:
    """Return a barrier whose `wait()` has a timeout."""
    return threading.Barrier(parties, timeout=timeout)


def in_threads[T](*functions: Callable[[], T], timeout: float = BOUND) -> list[T]:
    """Run the functions concurrently on threads. Return their results or raise the first error."""
    start, answers, failures = barrier(len(functions), timeout), {}, []

    def run(number: int, function: Callable[[], T]) -> None:
        try:
            start.wait()
            answers[number] = function()
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=run, args=pair, daemon=True) for pair in enumerate(functions)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout)
        if thread.is_alive():
            raise TookTooLong(f"not within {timeout:g} s: a thread of in_threads ended")
    if failures:
        raise failures[0]
    return [answers[number] for number in range(len(functions))]


async def work_for(seconds: float) -> None:
    """Simulate slow work in a handler."""
    await asyncio.sleep(seconds)
