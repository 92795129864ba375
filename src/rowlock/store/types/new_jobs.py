"""The rows that an enqueue inserts, and the jobs that it finds by their keys."""

from datetime import datetime
from operator import attrgetter
from typing import NamedTuple

import msgspec

from rowlock.store.job_sql import (
    LIMITED,
    READY,
)

EXTRA_COLUMNS = ("lock_name", "limit_name", "batch_id", "ordered")
"""The columns that are NULL for most jobs. An INSERT has them, and `wait_key`, only if one of its rows needs any."""
extra_values = attrgetter(*EXTRA_COLUMNS)
_NO_EXTRAS = (None,) * len(EXTRA_COLUMNS)


class NewJob(msgspec.Struct, frozen=True, gc=False):
    """A job row to insert. The random `nonce` lets an enqueue recognise its own rows.

    Without `run_at` and `delay_ms`, the job is due now. A past `run_at` is replaced by now. With `exact`, `run_at` is
    stored as it is, and `delay_ms` only says that no worker needs to wake up. On a server, all rows of one insert must
    have the same `job` and `exact`.
    """

    # The request's `COLUMNS` come first, because a bulk enqueue is faster if it passes them by position.
    fingerprint: str
    payload: str
    queue: str
    priority: int
    max_attempts: int
    timeout_ms: int
    headers: str | None
    lock_name: str | None
    limit_name: str | None

    job: str
    key: str | None
    nonce: str
    run_at: datetime | None = None
    delay_ms: int | None = None
    exact: bool = False
    expires_at: datetime | None = None
    batch_id: int | None = None
    ordered: int | None = None

    @property
    def has_extras(self) -> bool:
        """Whether the job has a value for one of the `EXTRA_COLUMNS`."""
        # An ordered job without a lock can get one later, from a debounced call or by continuing as new.
        return extra_values(self) != _NO_EXTRAS

    @property
    def wait_key(self) -> str:
        """The job's initial `wait_key`."""
        return READY if self.lock_name is None and self.limit_name is None else LIMITED


class KeyedJob(NamedTuple):
    """A job that was found by its deduplication key."""

    key: str
    id: int
    state: str
    compensation: str | None = None


type Found = list[KeyedJob]
