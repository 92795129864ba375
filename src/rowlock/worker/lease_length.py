"""Choose lease durations. On SQLite, a handler's transaction blocks renewal, so the lease must cover the timeout."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Protocol

from rowlock.errors import StartRefused
from rowlock.model.job import Job
from rowlock.store.database import Database

LEASE_MARGIN = timedelta(seconds=10)
"""On SQLite, a derived lease is this much longer than the timeout."""


class DeclaredHandler(Protocol):
    """The options that every kind of declared handler has."""

    @property
    def where(self) -> str:
        """The handler's name and source location, for messages."""
        ...

    @property
    def timeout(self) -> timedelta:
        """The timeout of an attempt."""
        ...

    @property
    def is_async(self) -> bool:
        """Whether the handler is a coroutine function."""
        ...

    @property
    def transactional(self) -> bool:
        """Whether the handler runs in a transaction."""
        ...


def lease_of(job: Job[Any, Any], default: timedelta, db: Database) -> timedelta:
    """Return the lease of a job. Raises `StartRefused` if the declared one is too short."""
    return effective_lease(job, job.lease, default, db)


def effective_lease(served: DeclaredHandler, given: timedelta | None, default: timedelta, db: Database) -> timedelta:
    """Return the lease duration to use. `given` is the declared lease. Raises `StartRefused` if it is too short."""
    if not db.writes_alone:
        return given or default
    if given is None:
        return max(default, served.timeout + LEASE_MARGIN)
    if why := lease_problem(served, given, db):
        raise StartRefused(why)
    return served.timeout + LEASE_MARGIN if served.transactional and given <= served.timeout else given


def lease_problem(served: DeclaredHandler, given: timedelta | None, db: Database) -> str | None:
    """Return why the declared lease is too short on this database, or None."""
    if given is None or not served.transactional or not outlives_lease(served.timeout, given, db):
        return None
    if db.clock.bound is not None:  # in the test kit, `effective_lease` extends the lease instead
        return None
    return (
        f"{served.where}: its lease of {given.total_seconds():g} s doesn't cover "
        f"its timeout of {served.timeout.total_seconds():g} s. On SQLite, the transaction of its handler keeps the "
        f"lease from being renewed; give a longer lease, or none, so that Rowlock derives it from the timeout"
    )


def outlives_lease(timeout: timedelta, lease: timedelta | None, db: Database) -> bool:
    """Return whether a handler on SQLite may run for longer than its declared lease, so that it depends on renewal."""
    return db.writes_alone and lease is not None and lease <= timeout
