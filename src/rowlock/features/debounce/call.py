"""A debounced call, as it is stored."""

from __future__ import annotations

import json
from datetime import datetime, timedelta
from enum import StrEnum

import msgspec

from rowlock.model.enqueue_options import EnqueueRequest
from rowlock.model.job_options import InsertPolicy
from rowlock.model.stored import StoredTime, to_builtins


class CallStatus(StrEnum):
    """What a row of `rowlock_debounce` is."""

    NEW = "new"
    """A call that isn't merged yet. It has a `job_id` only if it has created that job."""
    COMMIT = "commit"
    """A marker inserted just before COMMIT. Its id gives the commit order of the call with the same nonce."""
    APPLIED = "applied"
    """This call's arguments were copied to the pending job `job_id`. The job becomes due at `check_at`."""
    SUCCESSOR = "successor"
    """A call that waits until the job `waits_for_id` has ended."""


class DebouncedCall(InsertPolicy):
    """A call with its job's settings. It is self-contained, because the worker that merges it may not know the job."""

    key: str
    request: EnqueueRequest
    enqueued_at: StoredTime

    def due_after(self, enqueued_at: datetime) -> datetime:
        """Return the time at which `debounce` has passed since an enqueue."""
        return enqueued_at + timedelta(milliseconds=self.request.debounce_ms or 0)

    def due_at(self, first_enqueued_at: datetime) -> datetime:
        """Return the job's due time: `debounce` after this call, at most `debounce_max` after the first call."""
        due_at = self.due_after(self.enqueued_at)
        if self.request.debounce_max_ms is None:
            return due_at
        return min(due_at, first_enqueued_at + timedelta(milliseconds=self.request.debounce_max_ms))

    def encode(self) -> str:
        """Return ASCII-only JSON, because the caller's connection may use a limited character set."""
        return json.dumps(to_builtins(self))

    @classmethod
    def decode(cls, stored: str) -> DebouncedCall:
        """Return the call that `encode` has stored."""
        return msgspec.json.decode(stored, type=cls)
