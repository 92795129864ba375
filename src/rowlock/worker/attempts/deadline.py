"""An attempt's deadline, and whether a result counts that comes after it. All times are monotonic seconds.

Python can't stop a thread, so a sync handler often finishes its work after its deadline. Calling that a timeout would
be simpler, but the retry would then repeat finished work, such as a payment. So the result counts if nothing has
disturbed the handler. That is decided on the handler's own thread or task.
"""

import math
from typing import Any

from rowlock.model.attempts.context import ContextBackend
from rowlock.model.attempts.outcomes import Ack, ContinueAsNew, Dead, Drop
from rowlock.model.attempts.settlement import is_outcome
from rowlock.model.attempts.stop import StopLevel
from rowlock.store.clock import monotonic
from rowlock.worker.attempts.handler import HandlerSpec

CLOSE_S = 0.0005
"""Timers can fire early, so a deadline within this tolerance counts as reached."""


class Deadline:
    """The time limits of one attempt. Other threads may read them at any moment."""

    __slots__ = ("_grace_s", "at", "check_at", "renew_until", "timeout_s")

    def __init__(self, timeout_s: float, renew_until: float) -> None:
        self.timeout_s = timeout_s
        self.at = math.inf
        """When the handler times out. Infinite until it has started."""
        self.renew_until = renew_until
        """When lease renewal stops."""
        self.check_at = math.inf
        """When the timer checks this deadline next."""
        self._grace_s = 0.0

    @property
    def left_s(self) -> float:
        """The time until the deadline. Before the start, that is the whole timeout."""
        return min(self.timeout_s, self.at - monotonic())

    def start(self, grace_s: float) -> None:
        """Start the timeout. The lease is renewed for `grace_s` longer."""
        self._grace_s = grace_s
        self.extend()

    def extend(self) -> None:
        """Count the timeout from now. The timer notices that at its next check, so any thread can call this."""
        self.at = monotonic() + self.timeout_s
        self.renew_until = self.at + self._grace_s

    def expire(self, ago_s: float = 0.0) -> None:
        """Move the deadline to now, or to `ago_s` before."""
        self.at = monotonic() - ago_s

    def keep_renewing(self, seconds: float) -> None:
        """Renew the lease for at least this much longer."""
        self.renew_until = max(self.renew_until, monotonic() + seconds)

    def watch(self) -> float:
        """Schedule the next check, and return its time: the deadline, or before the start the earliest possible one."""
        self.check_at = min(self.at, monotonic() + self.timeout_s)
        return self.check_at

    def check(self) -> bool:
        """Return whether the deadline is reached. If it isn't, schedule the next check."""
        if self.at > monotonic() + CLOSE_S:
            self.watch()
            return False
        self.check_at = math.inf
        return True


def late_result_counts(
    attempt: ContextBackend[Any],
    spec: HandlerSpec,
    value: object,
    error: BaseException | None,
    *,
    late_s: float,
    has_coroutine_ended_in_time: bool,
) -> bool:
    """Return whether a handler that ended `late_s` after its deadline has done its work.

    `has_coroutine_ended_in_time` says that only an async handler's calls on threads were late.
    """
    if not (spec.may_end_late or has_coroutine_ended_in_time):
        return False
    has_result = error is None or is_outcome(error)
    was_hung = attempt.stop.level is StopLevel.HUNG or late_s >= spec.overrun_s
    # After a stop, `Snooze` doesn't count. A job that needs longer than its timeout would never end.
    is_finished = issubclass(type(value if error is None else error), Ack | Drop | Dead | ContinueAsNew)
    return has_result and not was_hung and (is_finished or not attempt.has_stopped)
