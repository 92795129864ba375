"""The order in which a worker's queries get its few connections. A query in no line uses the callers' pool."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum, auto
from typing import NamedTuple, TypeVar

T = TypeVar("T")
MAX_LOCK_WAIT_MS = 5_000
"""The longest lock timeout of a worker's query. It ends before the deadline, so a lock isn't taken for silence."""


class Line(IntEnum):
    """The purpose of a worker's query. The first two lines go first. The others go by arrival, so that none starves."""

    URGENT = auto()
    """Renewals, and the polls that find cancel requests. One connection stays free for them."""
    SETTLE = auto()
    CLAIM = auto()
    POLL = auto()
    """A poll of tenant schemas."""
    UPKEEP = auto()
    """This line and the next leave a third of the other connections to claims and settlements."""
    BLOCKED = auto()
    """A query that will probably wait for a lock. These get at most a third."""


class Query(NamedTuple):
    """The line and the deadline of a worker's query."""

    line: Line
    deadline: asyncio.Timeout
    task: object


_query: ContextVar[Query | None] = ContextVar("rowlock_query", default=None)


def current_query() -> Query | None:
    """Return the query that `in_line` awaits in this task. A task or a thread that it starts doesn't inherit it."""
    query = _query.get()
    with suppress(RuntimeError):  # this thread has no event loop
        if query is not None and query.task is asyncio.current_task():
            return query
    return None


async def in_line(line: Line, statement: Awaitable[T], deadline: asyncio.Timeout | None = None) -> T:
    """Await a call of a `Database` on the worker's own connections. Raises `TimeoutError` at the `deadline`."""
    outer = _query.get()
    async with deadline or asyncio.timeout(None) as entered:
        _query.set(Query(line, entered, asyncio.current_task()))
        try:
            return await statement
        finally:
            _query.set(outer)


class Turns:
    """A semaphore for `size` connections that follows the rules of `Line`."""

    def __init__(self, size: int) -> None:
        shared = max(2, size - 1)
        third = max(1, shared // 3)
        self._limits = {Line.URGENT: size, Line.SETTLE: shared, Line.UPKEEP: shared - third, Line.BLOCKED: third}
        """The most connections that a line and all later ones use together."""
        self._running: list[Line] = []
        self._waiting: list[tuple[Line, asyncio.Future[None]]] = []

    async def acquire(self, line: Line) -> None:
        """Wait until a query of this line may use a connection."""
        if not self._running or self._has_room(line):
            self._running.append(line)
            return
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append((line, turn))
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release(line)
            raise
        finally:
            self._waiting.remove((line, turn))

    def release(self, line: Line) -> None:
        """End a query's turn, and pass it on."""
        self._running.remove(line)
        for waiting, turn in sorted(self._waiting, key=lambda each: min(each[0], Line.CLAIM)):
            if not turn.done() and self._has_room(waiting):
                self._running.append(waiting)
                turn.set_result(None)

    def _has_room(self, line: Line) -> bool:
        limits = ((first, limit) for first, limit in self._limits.items() if first <= line)
        return all(sum(each >= first for each in self._running) < limit for first, limit in limits)
