"""Measure how long a worker's threads can't run, so that this time isn't blamed on the database.

A thread gives up the GIL for each system call. While handlers hold it in long C calls, the thread then waits for one or
more of these calls, and a query takes many seconds. The renewal thread runs no handler, so a late timer on that thread
shows such a stall. A suspended process looks the same.
"""

import asyncio
from collections.abc import Awaitable
from math import inf
from time import monotonic
from typing import NamedTuple

from rowlock.model.messages.log import log

TICK_S = 0.25
MIN_STALL_S = 0.25
"""A timer that is less late shows only a busy machine. With `TICK_S`, each call of half a second is noticed."""
RECENT_S = 5.0
"""A stall is recent until the process has run for this long. Between two long calls, a timer can be on time."""
MAX_POSTPONED_S = 30.0
"""Stalls extend no timeout beyond this. That leaves half of a default lease to replace a silent connection."""
WARN_EVERY_S = 300.0
ADVICE = 'If handlers hold the GIL in long calls, run them with executor="process".'


class _Tick(NamedTuple):
    due_at: float
    stalled_s: float
    """The sum of the stalls before this tick."""
    recent: tuple[float, ...] = ()
    """How late each of the recent ticks was."""


class Stalls:
    """The stalls of one worker's process. `run` measures them on the renewal thread, and any thread may read them."""

    def __init__(self) -> None:
        self._tick = _Tick(inf, 0.0)
        self._warned_at = -inf
        self.failing_databases: set[str] = set()
        """The names of the databases with an outage, which is the better explanation."""

    async def run(self) -> None:
        """Measure until cancelled."""
        try:
            while True:
                self.expect_tick(TICK_S)
                await asyncio.sleep(TICK_S)
        finally:
            self.expect_tick(inf)

    def expect_tick(self, in_s: float) -> None:
        """Record how late this call is, and when the next one is due."""
        last = self._tick
        late_s = _late_s(last)
        recent = (late_s, *last.recent)[: round(RECENT_S / TICK_S)]
        self._tick = _Tick(monotonic() + in_s, last.stalled_s + late_s, recent)

    @property
    def total_s(self) -> float:
        """The seconds of all stalls so far, including one that the renewal thread is still in."""
        tick = self._tick
        return tick.stalled_s + _late_s(tick)

    @property
    def recent_s(self) -> float:
        """The part of `total_s` that is recent."""
        tick = self._tick
        return sum(tick.recent) + _late_s(tick)

    @property
    def is_severe(self) -> bool:
        """Whether the process has recently stalled for at least half of the time."""
        return self.recent_s >= RECENT_S

    def explain_expiry(self, lease_s: float, database: str) -> bool:
        """Return whether stalls are the likely reason why a lease of this length has just expired."""
        return database not in self.failing_databases and (self.is_severe or self.recent_s >= lease_s / 2)

    def warn(self, failure: str) -> None:
        """Log a failure that the stalls can explain. One line stands for those of the next minutes."""
        if monotonic() >= self._warned_at + WARN_EVERY_S:
            self._warned_at = monotonic()
            log.warning("%s while this process was stalled or suspended for %.0f s. %s", failure, self.recent_s, ADVICE)

    async def excluded_from[T](self, deadline: asyncio.Timeout, statement: Awaitable[T]) -> T:
        """Await a statement within its entered `deadline`, and postpone that by the length of each stall.

        A timeout gives up the connection, and a login needs the GIL far more often than the statement does.
        """
        loop = asyncio.get_running_loop()
        counted_s = self.total_s
        latest = loop.time() + MAX_POSTPONED_S

        def postpone() -> None:
            nonlocal counted_s, timer
            at = deadline.when()
            if at is None or at >= latest or deadline.expired():
                return
            total_s = self.total_s
            at = min(latest, at + total_s - counted_s)
            counted_s = total_s
            deadline.reschedule(at)
            # A late loop runs its timers in order, so this one still comes before the deadline's.
            if at - MIN_STALL_S > loop.time():
                timer = loop.call_at(at - MIN_STALL_S, postpone)

        if (first_at := deadline.when()) is None:
            return await statement
        timer = loop.call_at(first_at - MIN_STALL_S, postpone)
        try:
            return await statement
        finally:
            timer.cancel()


def _late_s(tick: _Tick) -> float:
    late_s = monotonic() - tick.due_at
    return late_s if late_s >= MIN_STALL_S else 0.0
