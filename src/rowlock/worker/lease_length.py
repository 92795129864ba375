"""How long the lease of a record is. On SQLite, a handler's own transaction can keep it from being renewed."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from rowlock.errors import StartRefused
from rowlock.features.queue_tables.model.claim_forms import Lease
from rowlock.model.job import Job
from rowlock.store.database import Database

if TYPE_CHECKING:
    from rowlock.features.queue_tables.model.subscription import Subscription

COVER = timedelta(seconds=10)
"""On SQLite, a derived lease is this much longer than the timeout."""


def lease_of(served: Job[Any, Any] | Subscription[Any], default: timedelta, db: Database) -> timedelta:
    """Return the lease of records. Raises `StartRefused` if the given one is too short."""
    given = declared_lease(served)
    leased = isinstance(served, Job) or isinstance(served.table.claim, Lease)
    if not (leased and db.writes_alone):
        return given or default
    if given is None:
        return max(default, served.timeout + COVER)
    if given > served.timeout or not served.transactional:
        return given
    if db.clock.bound is not None:  # a test case, which may stand in for a server
        return served.timeout + COVER
    raise StartRefused(
        f"{served.where}: its lease of {given.total_seconds():g} s doesn't cover "
        f"its timeout of {served.timeout.total_seconds():g} s. On SQLite, the transaction of its handler keeps the "
        f"lease from being renewed; give a longer lease, or none, so that Rowlock derives it from the timeout"
    )


def outlives_lease(served: Job[Any, Any] | Subscription[Any], db: Database) -> bool:
    """Return whether a handler on SQLite may run for longer than its lease, so that it depends on renewal."""
    lease = declared_lease(served)
    return db.writes_alone and lease is not None and lease <= served.timeout


def declared_lease(served: Job[Any, Any] | Subscription[Any]) -> timedelta | None:
    """Return the lease that the job or the queue table states."""
    if isinstance(served, Job):
        return served.lease
    claim = served.table.claim
    return timedelta(seconds=claim.seconds) if isinstance(claim, Lease) and claim.seconds is not None else None
