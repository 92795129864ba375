"""The values that a claim or a poll takes and returns."""

import secrets
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from rowlock.store.types.versions import VersionSet


class ClaimTicket:
    """The identity of one claim. The worker chooses it, so that it can find the records if the response is lost."""

    def __init__(self) -> None:
        self.nonce = secrets.token_hex(12)
        self.is_used = False
        """Whether the claim got far enough to commit. One that failed to connect isn't in doubt."""
        self.is_limited = False
        """Whether the claim ended while taking jobs with a lock or a limit. Those commit before the others."""
        self.is_partial = False
        """Whether the claim returned the records of its first commit, and lost the response to its second."""
        self.may_find_plain = True
        """False once the claim of limited jobs has read the queue's front, and has seen no plain job there."""
        self.has_successors = False
        """Whether the claim took limited jobs, and left only jobs that wait for a settlement in this queue."""


class Bookmark(NamedTuple):
    """The place at which reads of one priority's plain jobs begin. `run_at` is a raw driver value."""

    priority: int
    run_at: Any
    id: int


@dataclass(frozen=True)
class ClaimScope:
    """The records that a worker can claim: those of one queue whose job and fingerprint this application knows."""

    queue: str
    versions: VersionSet
    claimed_by: str
    lease_margin_ms: int | None = None
    """On SQLite, a claim makes the lease at least this much longer than the row's timeout. None turns that off."""
    given_leases: tuple[str, ...] = ()
    """The names of the jobs whose lease is never extended in this way."""
    by_version: bool = False
    """Whether to read each version's jobs separately, because the queue has a backlog of unknown jobs."""
    ticket: ClaimTicket | None = None
    bookmarks: tuple[Bookmark, ...] = ()
    """Where reads begin, instead of at the front of the queue. See `jobs/bookmarks.py`."""

    def use_nonce(self) -> str:
        """Return the prefix for the tokens of a claim that is about to be sent."""
        ticket = self.ticket or ClaimTicket()
        ticket.is_used = True
        return ticket.nonce


class Claimed(NamedTuple):
    """One record that was claimed. Times are raw driver values, which `Dialect.from_db` converts."""

    id: int
    job: str
    fingerprint: str
    payload: bytes | str
    key: str | None
    queue: str
    priority: int
    run_at: Any
    attempt: int
    max_attempts: int
    timeout_ms: int
    headers: str | None
    token: str
    """The id of this claim. Each claim writes a new one into the row, so that earlier attempts can no longer write."""
    lease_ms: int
    cancelled: bool | int
    """Whether the job has a cancel request. If so, it is settled as cancelled without running."""
    waited: float | None = 0.0
    """Seconds from `run_at` to the claim, both by the database's clock. None for a row without a `run_at`."""
    suspect: int = 0
    """The job's `Suspicion`. Above 0, its previous attempt never finished, so it may have crashed its worker."""
    limited: bool = False
    """Whether the job has a lock or a limit. If so, its settlement can unblock other jobs."""
    leased_at: float = float("-inf")
    """A time of `lease_clock` after the claim's waits for locks, and before the lease began."""
    has_steps: bool = False
    """Whether an earlier attempt has saved a step, or a write before its first step."""
    batch_id: int | None = None
    run_number: int = 1
    nonce: str | bytes | None = None
    """The random value from the job's enqueue, from which `ctx.idempotency_key` derives."""
    has_deadline: bool = False
    """Whether an earlier attempt or run has called `ctx.cancel_after`."""
    may_be_orphan: bool = False
    """Whether the worker has failed to read the job's parents. If so, it is requeued without running."""
    excludes_others: bool = False
    """Whether other records must wait for this one: by a lock, a concurrency limit, or a queue table's mutex key."""

    @property
    def is_row(self) -> bool:
        """Whether this is a row of a queue table. Only jobs have a fingerprint."""
        return not self.fingerprint


class ClaimResult(NamedTuple):
    """The jobs that a claim took, and the ids of those that it settled with the same commit."""

    claimed: list[Claimed]
    settled: set[int]


class Level(NamedTuple):
    """The earliest job with a given `wait_key` and priority. `wait` is the seconds until it is due."""

    wait_key: str
    priority: int
    wait: float


class Candidate(Protocol):
    """The row of a pending job that was read without a lock."""

    priority: int
    run_at: Any
    id: int
    job: str
    fingerprint: str
    wait_key: str
    lock_name: str | None
    limit_name: str | None
    ordered: int | None
    suspicion: int
    is_due: bool | int


def claim_order(record: Candidate | Claimed) -> tuple[int, Any, int]:
    """Return the sort key of the claim order."""
    return record.priority, record.run_at, record.id


class Peek(NamedTuple):
    """The result of a poll: whether a record is due, or else the seconds until the next one (None if there is none)."""

    due: bool
    wait: float | None
    limited: bool = False
    """Whether any due job has a lock or a limit."""
