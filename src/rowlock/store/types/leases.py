"""The values with which a lease is renewed, or ended by a settlement or a maintenance service."""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.store.sql_text import as_str


class LeaseRef(NamedTuple):
    """The id, token and lease duration of a claimed record."""

    id: int
    token: str
    lease_ms: int
    in_shutdown: bool = False
    """Whether a renewal also sets the job's `in_shutdown`. A queue table has no such column."""


class Renewal(NamedTuple):
    """The result of renewing a batch of leases. `busy` rows were locked, and must be renewed one by one."""

    renewed: set[int]
    lost: set[int]
    busy: set[int]


type Records = Sequence[Mapping[str, Any]]
"""One mapping per job, with `id`, `token`, and the `PARAMETERS` that the SET clause uses."""
PARAMETERS = {
    "lease_ms": "bigint",
    "in_shutdown": "bigint",
    "delay_ms": "bigint",
    "at": "timestamptz",
    "category": "text",
    "klass": "text",
    "summary": "text",
}
"""The per-job placeholders allowed in the SET clause of `fenced_update`, with PostgreSQL's types."""


class FencedUpdate(NamedTuple):
    """A change of running jobs, which applies only to those whose (id, token) pair holds an unexpired lease."""

    assignments: str
    """A SET clause. In it, `{now}` is the time after locking, and `{name}` is each record's value `name`."""
    records: Records
    ends_jobs: bool = False
    """Whether the jobs get a final state, which frees their keys."""


class SettleResult(StrEnum):
    """The result of writing one settlement."""

    SETTLED = "settled"
    CANCELLED = "cancelled"
    """Settled as cancelled, because the job had a cancel request and the attempt didn't complete it."""
    COMPENSATING = "compensating"
    """The job is pending instead, until its compensations have run."""
    REQUEUED = "requeued"
    """The job is pending instead of cancelled, because it has passed its point of no return."""
    SUCCEEDED = "succeeded"
    """The job has succeeded instead, because its handler's commit arrived, and only the response was lost."""
    LOST = "lost"
    """Nothing was changed, because the attempt didn't own the record any more."""
    REFUSED = "refused"
    """The user's table refused the change. The row waits, as after a failed attempt."""
    BUSY = "busy"
    """Nothing was changed, because the row is locked. It is retried separately, so it doesn't delay others."""


class MovedJob(NamedTuple):
    """A job whose state was changed by a maintenance service, with its new state."""

    id: int
    job: str
    queue: str
    attempt: int
    state: State
    category: ErrorCategory | None
    token: str | None = None
    """The token of the attempt that this has ended, if the job was running."""
    outcome: str | None = None
    """How that attempt ended, if its worker has stored that before its exit."""

    @classmethod
    def of(cls, row: Any, state: State, category: ErrorCategory | None, token: str | None = None) -> MovedJob:
        """Return the job of a row of `rowlock_job`. Its names are text, also if SQLite holds them as BLOBs."""
        return cls(row.id, as_str(row.job), as_str(row.queue), row.attempt, state, category, token)
