"""Poll for job results, with one query for all waiting callers of a process and database.

The polling thread exists only while callers wait. It serves both sync and async callers with one connection.
"""

import threading
from collections.abc import Callable, Collection, Generator
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from time import monotonic, sleep
from typing import Any

from rowlock.errors import DatabaseUnavailable, NotFinished
from rowlock.features.results.sql import Found, find_many
from rowlock.store.connections.database import Database
from rowlock.store.types.claims import Claimed

FIRST_PAUSE_S, LONGEST_PAUSE_S = 1 / 256, 1.0
"""The shortest and longest poll interval of a waiter. It doubles after each poll."""
MIN_GAP_S = 0.002
"""The minimum time between polls, so that waiters that arrive together share one."""
MAX_EXPLAINED = 10
"""The maximum number of timeout errors per poll that get a diagnosis, which costs several queries each."""


@dataclass(eq=False, slots=True)
class _Waiter:
    id: int
    answer: Callable[[Found, bool], Any]
    deadline: float
    future: Future[Any]
    pause_s: float
    poll_at: float = float("-inf")

    def back_off(self, now: float) -> None:
        """Schedule the next poll, and double the interval."""
        # Align polls to multiples of the interval, so that waiters share queries.
        self.poll_at = min((now // self.pause_s + 1) * self.pause_s, self.deadline)
        self.pause_s = min(2 * self.pause_s, LONGEST_PAUSE_S)


class ResultPoller:
    """The poller shared by all callers that wait for results in a database. Use `db.per_process(ResultPoller)`."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self.awaited: dict[Any, set[_Waiter]] = {}
        """The waiters by the id of their job."""
        self._lock = threading.Lock()
        self._wake: threading.Event | None = None
        """Wakes the thread. None if there is no thread."""

    @contextmanager
    def waiting(self, id: int, timeout_s: float, answer: Callable[[Found, bool], Any]) -> Generator[Future[Any]]:
        """Poll a job during the block. Yield a future with what `answer` returns or raises.

        Each poll calls `answer(found, explain)`, where `explain` asks for a diagnosis of an unfinished job. NotFinished
        and DatabaseUnavailable are retried until the timeout.
        """
        waiter = _Waiter(id, answer, monotonic() + timeout_s, Future(), FIRST_PAUSE_S)
        with self._lock:
            self.awaited.setdefault(id, set()).add(waiter)
            is_first = self._wake is None
            # Create the event lazily, because gevent may patch `threading` after the application is imported.
            wake = self._wake = self._wake or threading.Event()
        try:
            if is_first:
                self._start(wake)
            wake.set()
            yield waiter.future
        finally:
            with self._lock:
                self.awaited[id].remove(waiter)
                if not self.awaited[id]:
                    del self.awaited[id]
            wake.set()

    def settled(self, record: Claimed) -> None:
        """Poll this job now, because a worker of this process has settled it."""
        if record.id not in self.awaited:
            return
        with self._lock:
            for waiter in self.awaited.get(record.id, ()):
                waiter.poll_at = float("-inf")
            wake = self._wake
        if wake is not None:
            wake.set()

    def _start(self, wake: threading.Event) -> None:
        try:
            threading.Thread(target=self._run, args=(wake,), name="rowlock-results", daemon=True).start()
        except RuntimeError as error:  # out of threads; the next waiter tries again
            with self._lock:
                waiters = self._unanswered()
                self._wake = None
            for waiter in waiters:
                _fail(waiter, error)

    def _unanswered(self) -> list[_Waiter]:
        return [waiter for waiters in self.awaited.values() for waiter in waiters if not waiter.future.done()]

    def _run(self, wake: threading.Event) -> None:
        while True:
            wake.clear()
            with self._lock:
                now = monotonic()
                waiters = self._unanswered()
                if not waiters:
                    self._wake = None
                    return
                due = [waiter for waiter in waiters if waiter.poll_at <= now]
                for waiter in due:
                    waiter.back_off(now)
                next_at = min(waiter.poll_at for waiter in waiters)
            if due:
                self._poll(due, now)
            sleep(MIN_GAP_S)
            wake.wait(max(0.0, next_at - monotonic()))

    def _poll(self, waiters: Collection[_Waiter], now: float) -> None:
        def failed(waiter: _Waiter, error: Exception) -> None:
            if now >= waiter.deadline or not isinstance(error, NotFinished | DatabaseUnavailable):
                _fail(waiter, error)

        try:
            lookups = self._db.run(find_many, {waiter.id for waiter in waiters})
        except Exception as error:  # noqa: BLE001 - the waiters raise it
            for waiter in waiters:
                failed(waiter, error)
            return
        explained = [waiter for waiter in waiters if now >= waiter.deadline][:MAX_EXPLAINED]
        for waiter in waiters:
            try:
                waiter.future.set_result(waiter.answer(lookups[waiter.id], waiter in explained))
            except Exception as error:  # noqa: BLE001 - the waiter raises it
                failed(waiter, error)


def _fail(waiter: _Waiter, error: Exception) -> None:
    with suppress(InvalidStateError):  # the future was cancelled meanwhile
        waiter.future.set_exception(error)
