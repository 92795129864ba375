"""How long a handler's calls wait for the database. An error would cost its job an attempt, and waiting doesn't."""

from contextvars import ContextVar
from time import monotonic
from typing import Protocol

from rowlock.model.attempts.stop import Stop
from rowlock.store.driver import sockets
from rowlock.store.types.claims import Claimed


class _Attempt(Protocol):
    record: Claimed
    stop: Stop
    ended: float | None


calling_attempt: ContextVar[_Attempt | None] = ContextVar("rowlock_calling_attempt", default=None)
hosted_lease_s: ContextVar[float] = ContextVar("rowlock_hosted_lease_s", default=0.0)
"""The lease of the job that a host, such as Celery, runs here. The host stops it, and has its own rule for outages."""


def may_keep_waiting(since: float) -> bool:
    """Return whether a call that began at this monotonic time may try again: for a lease, while its handler may run."""
    attempt = calling_attempt.get()
    if attempt is None or sockets.current_deadline.get() is not None:  # the owner of that deadline tries again
        return False
    may_run = attempt.ended is None and attempt.stop.reason is None
    return may_run and monotonic() - since < attempt.record.lease_ms / 1000


def may_wait_for_lock(since: float) -> bool:
    """Return whether a write that began at this monotonic time may try again after a lock timeout."""
    return may_keep_waiting(since) or monotonic() - since < hosted_lease_s.get()
