"""Recognises a database outage, logs its begin and its end once each, and tells loops how long to pause meanwhile."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from rowlock.errors import DatabaseError
from rowlock.worker.monitoring.error_log import brief, log
from rowlock.worker.monitoring.events import Event, Events
from rowlock.worker.monitoring.health import Beat

if TYPE_CHECKING:
    from rowlock.store.database import Database
    from rowlock.worker.monitoring.metrics import Meter

T = TypeVar("T")

DATABASE_FAILURES = (SQLAlchemyError, DatabaseError, OSError, TimeoutError)
"""The errors of a database, its driver or the network. Any other error in a loop is a defect."""

FIRST_PAUSE_S = 0.05
LONGEST_PAUSE_S = 5.0
PASSING = 3
"""The number of deadlocks or lock timeouts, one after the other, that counts as an outage."""
FIRST_PATIENCE_S = 10.0
"""The first time limit for a statement. Without a limit, a server that never answers would stop the loop for ever."""
LONGEST_PATIENCE_S = 60.0


class Pauses:
    """Growing pauses. Each is shortened by a random share, so that many workers don't come back in step."""

    def __init__(self) -> None:
        self._tries = 0

    def reset(self) -> None:
        """Begin again with the shortest pause."""
        self._tries = 0

    def next(self) -> float:
        """Return the seconds to wait before the next try."""
        pause = min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** min(self._tries, 16))
        self._tries += 1
        return pause * (1 - 0.2 * random.random())  # noqa: S311 - spread, not a secret


RECENT_S = 10.0
"""How long after an outage it is still blamed for expired leases and lost sessions."""


class Outage:
    """The state of one database, as all loops of a worker see it together.

    It is called from the worker's loop and from the thread that renews leases.
    """

    def __init__(self, db: Database, events: Events, meter: Meter | None = None) -> None:
        self.db = db
        self._meter = meter
        self._events = events
        self._failing: set[str] = set()
        self._lock = threading.Lock()
        self.said = False
        """Whether the log has the outage's begin, and not yet its end."""
        self.over_since = float("-inf")
        self.writes_wait: Callable[[], bool] = lambda: False
        """Whether the transaction of a handler keeps all other writes waiting at this moment. On SQLite it may."""
        self.on_sign: Callable[[], None] = lambda: None
        """Called when one loop works again while others still pause. It can run on the renewal thread, too."""

    def connect(self, *, writes_wait: Callable[[], bool], on_sign: Callable[[], None]) -> None:
        """Set the callbacks. The worker's parts that they call are created after this object."""
        self.writes_wait, self.on_sign = writes_wait, on_sign

    @property
    def is_recent(self) -> bool:
        """Whether the database fails, or did a moment ago. What a worker loses now isn't the fault of a record."""
        return self.said or monotonic() < self.over_since + RECENT_S

    def is_passing(self, error: BaseException) -> bool:
        """Whether this is a deadlock or an ended lock wait. They aren't worth a log line if the next try works."""
        dialect = self.db.dialect
        return isinstance(error, DBAPIError) and (
            dialect.errors.is_conflict(error) or dialect.errors.is_lock_timeout(error)
        )

    def begun(self, loop: str, error: BaseException) -> None:
        """Report that this loop can't work."""
        with self._lock:
            self._failing.add(loop)
            first, self.said = not self.said, True
        if first:
            log.warning(
                "database %r fails (%s: %s); the worker tries again, at least every %g s",
                *(self.db.name, loop, brief(error), LONGEST_PAUSE_S),
            )
            if self._meter is not None:
                self._meter.outage(self.db.name)
            self._emit("begun")

    def worked(self, loop: str) -> None:
        """Report that this loop works again. The outage is over when no loop fails any more."""
        with self._lock:
            failed = loop in self._failing
            self._failing.discard(loop)
            over = self.said and not self._failing
            if over:
                self.said = False
                # Sessions that were opened while the server took no writes would go on like that, so they are closed.
                self.db.trusted_from = self.over_since = monotonic()
        if over:
            log.warning("database %r works again", self.db.name)
            self._emit("over")
        elif failed:
            self.on_sign()

    def withdraw(self, loop: str) -> None:
        """Forget this loop: it needs nothing from the database any more."""
        with self._lock:
            self._failing.discard(loop)

    def _emit(self, outcome: str) -> None:
        if self._events.wanted("outage"):
            self._events.emit(Event("outage", outcome=outcome, database=self.db.name))


class ServiceHealth:
    """One loop's dealings with its database: its beat for `app.health()`, its pauses and its time limits."""

    def __init__(self, outage: Outage, beat: Beat) -> None:
        self.outage = outage
        self.beat = beat
        self.patience_s = FIRST_PATIENCE_S
        """How long a statement may take. It doubles after a time-out, because a slow server isn't a dead one."""
        self.answered = False
        """Whether the database has answered since the loop's present round began."""
        self._pauses = Pauses()
        self._failing = False
        self._in_a_row = 0

    def begin_round(self) -> None:
        """Forget whether the database answered in the last round."""
        self.answered = False

    def note_answer(self) -> None:
        """Record an answer that didn't come through `ask`."""
        self.answered = True

    async def ask(self, statement: Coroutine[Any, Any, T], seconds: float | None = None) -> T:
        """Return the result of a statement. Raise TimeoutError after `seconds`, or when the patience is over.

        A SQLite file has no network that could swallow the answer, and its thread can't be stopped. So there it waits.
        """
        if self.outage.db.dialect.one_writer:
            result = await statement
        else:
            async with asyncio.timeout(self.patience_s if seconds is None else seconds):
                result = await statement
        self.answered = True
        return result

    def worked(self, within: float | None = None) -> None:
        """Report that the database did what the loop asked. The next round is due `within` seconds."""
        self.beat.ok(within)
        self._in_a_row = 0
        if self._failing or self.outage.said:
            self._failing = False
            self._pauses.reset()
            self.patience_s = FIRST_PATIENCE_S
            self.outage.worked(self.beat.name)

    def rests(self, within: float | None = None) -> None:
        """Report that the loop is alive, but had nothing to ask."""
        self.beat.ok(within)
        if self._failing:
            self.ended()

    def failed(self, error: BaseException) -> float:
        """Report that the loop's work failed. Return how many seconds to pause."""
        self._failing = True
        self.beat.failed(error)
        self._in_a_row += 1
        passing = self.outage.is_passing(error) and (self._in_a_row < PASSING or self.outage.writes_wait())
        if isinstance(error, TimeoutError):
            # A statement that was sent before the outage ended belongs to that outage, and isn't a new one.
            passing = monotonic() - self.patience_s < self.outage.over_since
            self.patience_s = min(LONGEST_PATIENCE_S, self.patience_s * 2)
        if not passing:
            self.outage.begun(self.beat.name, error)
        return self._pauses.next()

    def ended(self) -> None:
        """Report that the loop has stopped, so that an outage doesn't wait for it."""
        self._failing = False
        self.outage.withdraw(self.beat.name)
