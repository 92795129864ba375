"""Simulate lease renewal and timeouts when a handler advances the test clock.

The clock is frozen, so no lease becomes due by itself, and no deadline passes. When a handler moves the clock, this
renews the leases that have become due, and times out the attempts whose deadlines have passed.
"""

import math
import threading
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple, cast

from rowlock.errors import KitError
from rowlock.features.queue_tables.handler import RowRegistry
from rowlock.features.queue_tables.sql.lease import LeasedRows
from rowlock.model.attempts.context import Context
from rowlock.model.attempts.stop import StopReason
from rowlock.model.helpers.durations import whole_ms
from rowlock.model.messages.error_text import handler_traceback
from rowlock.model.messages.log import log
from rowlock.store.jobs.cancel_requests import cancels_of_running
from rowlock.store.jobs.leases import JobLeases
from rowlock.store.types.leases import LeaseRef
from rowlock.testing.clock import FrozenClock
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.attempts.states import AttemptState
from rowlock.worker.attempts.stray_tasks import current
from rowlock.worker.claim.slots import Slots
from rowlock.worker.monitoring.error_log import describe_error
from rowlock.worker.monitoring.outage import DATABASE_FAILURES
from rowlock.worker.settler import Settler


class _Running(NamedTuple):
    attempt: Attempt
    context: Context
    renewed_at: datetime
    base_time: datetime
    """The clock's `base_time` when the handler began."""


class RunningAttempts:
    """The attempts whose handlers are running."""

    def __init__(self, clock: FrozenClock) -> None:
        self._clock = clock
        self._running: dict[str, _Running] = {}
        self._lock = threading.RLock()
        self.uses_clock = True
        """Whether leases expire by the test clock. Those of a real worker don't."""
        self.failed: list[tuple[BaseException, Context]] = []
        """The exceptions that handlers raised, each with its context."""

    def begin(self, context: Context) -> None:
        """Add the current attempt. Called on its thread or task, just before its handler."""
        attempt = cast("Attempt", current.get())
        for part in attempt.record_attempts:
            part.renewed(math.inf)  # only the test clock can expire the lease
        self._running[attempt.token] = _Running(attempt, context, self._clock.now(), self._clock.base_time())

    def end(self, context: Context) -> None:
        """Remove the current attempt. Record a failure if the time passed its lease without `advance`."""
        running = self._running.pop(cast("Attempt", current.get()).token, None)
        if running is None or not self.uses_clock or _lease_source(running.attempt) is None:
            return
        if self._clock.base_time() - running.base_time >= timedelta(milliseconds=running.attempt.record.lease_ms):
            error = KitError("The handler has moved the time past its lease. In a handler, use advance().")
            self.failed.append((error, context))

    def record_failure(self, error: BaseException, context: Context) -> None:
        """Record a handler's exception. Its traceback starts at the handler."""
        self.failed.append((error.with_traceback(handler_traceback(error)), context))

    def pop_failures(self) -> list[tuple[BaseException, Context]]:
        """Return the exceptions since the last call."""
        failed, self.failed = self.failed, []
        return failed

    def move_clock(self, target: datetime) -> None:
        """Move the clock, from any thread."""
        with self._lock:
            lost = [part for running in tuple(self._running.values()) for part in self._renew(running, target)]
            self._clock.set(target)
            for part in lost:
                part.mark_lost()
                part.owner.resources.threads.call(part.lose)
            for running in tuple(self._running.values()):
                attempt = running.attempt
                _poll_cancel(attempt)
                if (late := target - running.context.deadline) >= timedelta(0):
                    _time_out(attempt, late)

    def _renew(self, running: _Running, target: datetime) -> list[Attempt]:
        """Renew the attempt's leases that need renewal by `target`. Return its parts that lost their lease.

        One renewal simulates all renewals in the skipped time. Unlike in a worker, renewal continues past the grace
        period (`overrun`), because no other worker uses the test's records.
        """
        attempt = running.attempt
        db = running.attempt.owner.db
        if (leases := _lease_source(attempt)) is None:
            return []
        # A handler that blocks all other writers also blocks lease renewal. Its lease covers its timeout instead.
        writes_alone = db.writes_alone and attempt.spec.transactional
        renew_after_ms = attempt.record.lease_ms / (1 if writes_alone else 3)
        if target - running.renewed_at < timedelta(milliseconds=renew_after_ms):
            return []
        lease_ms = whole_ms(target - self._clock.now()) + attempt.record.lease_ms
        parts = {part.id: part for part in attempt.record_attempts if not part.closed}
        lease_refs = [LeaseRef(part.id, part.token, lease_ms) for part in parts.values()]
        try:
            result = db.run(leases.renew, lease_refs)
        except DATABASE_FAILURES as error:  # as in a worker, the lease stays valid until its end
            log.warning("job %s: its lease could not be renewed (%s)", attempt.id, describe_error(error))
            return []
        self._running[attempt.token] = running._replace(renewed_at=target)
        return [parts[id_] for id_ in result.lost]


def _lease_source(attempt: Attempt) -> JobLeases | LeasedRows | None:
    """Return what renews the attempt's lease, or None if its row is held by a lock."""
    settler = cast("Slots", attempt.owner).settler
    source = settler.source if isinstance(settler, Settler) else None
    return source if isinstance(source, JobLeases | LeasedRows) else None


def _poll_cancel(attempt: Attempt) -> None:
    """Cancel the attempt if its job has a cancel request. Rows of queue tables can't be cancelled."""
    slots = cast("Slots", attempt.owner)
    if isinstance(slots.registry, RowRegistry) or not attempt.awaits_cancel:
        return
    if not (requests := slots.db.run(cancels_of_running, [attempt.id])):
        return
    cancel = partial(attempt.cancel, requests[attempt.id])
    if attempt.task is None or threading.get_ident() == slots.resources.thread:
        cancel()
    else:
        slots.resources.threads.call(cancel)


def _time_out(attempt: Attempt, late: timedelta) -> None:
    """Time out the attempt, whose deadline passed `late` ago, as a worker's timer would. Thread-safe."""
    # Mark the timeout now, in case the handler ends before the loop runs the callback.
    attempt.deadline.expire(late.total_seconds())
    if attempt.state is not AttemptState.OPEN:
        return
    resources = attempt.owner.resources
    if threading.get_ident() == resources.thread:
        attempt.on_deadline()
        return
    attempt.ask_to_stop(StopReason.TIMEOUT)
    resources.threads.call(attempt.on_deadline)
