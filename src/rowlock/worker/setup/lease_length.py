"""Choose lease durations. On SQLite, a handler's transaction blocks renewal, so the lease must cover the timeout."""

from datetime import timedelta
from typing import Any, Protocol

from rowlock.model.jobs.job import Job
from rowlock.model.settings.settings import Settings, configured_lease
from rowlock.store.connections.database import Database

LEASE_MARGIN = timedelta(seconds=10)
"""On SQLite, a derived lease is this much longer than the timeout."""


class HandlerDefinition(Protocol):
    """What the definitions of jobs and subscriptions share."""

    @property
    def where(self) -> str:
        """The handler's name and source location, for messages."""
        ...

    @property
    def is_async(self) -> bool:
        """Whether the handler is a coroutine function."""
        ...


class DeclaredHandler(Protocol):
    """The options that every kind of declared handler has."""

    @property
    def _definition(self) -> HandlerDefinition: ...

    @property
    def timeout(self) -> timedelta:
        """The timeout of an attempt."""
        ...

    @property
    def transactional(self) -> bool:
        """Whether the handler runs in a transaction."""
        ...


def is_strict(job: Job[Any, Any], settings: Settings) -> bool:
    """Return whether the strict rules for leases apply. They don't apply to Django's and Celery's tasks."""
    return settings.job.strict and job._definition.can_be_typed


def given_lease(job: Job[Any, Any], settings: Settings) -> timedelta | None:
    """Return the lease that Rowlock must not change: the job's own or, in a strict application, a given setting."""
    return job.lease or (configured_lease(settings) if is_strict(job, settings) else None)


def must_cover_timeout(job: Job[Any, Any], settings: Settings, db: Database) -> bool:
    """Return whether the job may run only under a lease that is longer than its timeout."""
    return db.writes_alone and (job.transactional or is_strict(job, settings))


def lease_of(job: Job[Any, Any], settings: Settings, db: Database) -> timedelta:
    """Return the lease of a job. On SQLite, a claim extends a derived one if the stored timeout needs that."""
    given = given_lease(job, settings)
    if given is None:
        default = timedelta(milliseconds=settings.job.lease_ms)
        longest_run = job.timeout if job._definition.time_limit is None else job._definition.time_limit
        return max(default, longest_run + LEASE_MARGIN) if db.writes_alone else default
    return covering_lease(job, given) if must_cover_timeout(job, settings, db) else given


def covering_lease(served: DeclaredHandler, given: timedelta) -> timedelta:
    """Return a given lease that must cover the timeout. Only the test kit starts with one that is too short."""
    return given if given > served.timeout else served.timeout + LEASE_MARGIN


def lease_problem(served: DeclaredHandler, given: timedelta | None, db: Database, *, strict: bool) -> str | None:
    """Return why the given lease is too short on this database, or None."""
    if given is None or not (served.transactional or strict) or not outlives_lease(served.timeout, given, db):
        return None
    if db.clock.bound is not None:  # in the test kit, `covering_lease` extends the lease instead
        return None
    return (
        f"{served._definition.where}: its lease of {given.total_seconds():g} s doesn't cover its timeout of "
        f"{served.timeout.total_seconds():g} s, and SQLite can't renew a lease during the handler's transaction. Set "
        "a longer lease, or remove lease=."
    )


def outlives_lease(timeout: timedelta, lease: timedelta | None, db: Database) -> bool:
    """Return whether a handler on SQLite may run for longer than its declared lease, so that it depends on renewal."""
    return db.writes_alone and lease is not None and lease <= timeout
