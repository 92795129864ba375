"""A debounced call, as it is stored."""

from datetime import datetime, timedelta
from enum import StrEnum

from rowlock.model.helpers.stored_times import StoredTime
from rowlock.model.jobs.job_options import InsertPolicy
from rowlock.model.jobs.stored_call import StoredCall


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


class PromotionPolicy(InsertPolicy):
    """The policy with which a merge enqueues a stored call. That call has its row, so the insert stores no other."""


class DebouncedCall(StoredCall, kw_only=True):
    """A stored call, with the time of its enqueue."""

    enqueued_at: StoredTime

    @property
    def key(self) -> str:
        """The call's key. Raises ValueError if a damaged row has none."""
        if self.options.key is None:
            raise ValueError("a debounced call needs a key")
        return self.options.key

    def due_after(self, enqueued_at: datetime) -> datetime:
        """Return the time at which `debounce` has passed since an enqueue."""
        return enqueued_at + timedelta(milliseconds=self.request.debounce_ms or 0)

    def due_at(self, first_enqueued_at: datetime) -> datetime:
        """Return the job's due time: `debounce` after this call, at most `debounce_max` after the first call."""
        due_at = self.due_after(self.enqueued_at)
        if self.request.debounce_max_ms is None:
            return due_at
        return min(due_at, first_enqueued_at + timedelta(milliseconds=self.request.debounce_max_ms))
