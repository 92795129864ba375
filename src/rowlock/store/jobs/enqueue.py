"""Write the records of an enqueue, in the caller's transaction or in a short one of Rowlock's own."""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter
from typing import Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import RowlockError
from rowlock.model.enqueue_options import Enqueued
from rowlock.model.job import Job
from rowlock.store.database import Database
from rowlock.store.feature import Requests
from rowlock.store.installation import last_tables_id
from rowlock.store.jobs.insert import Insertion
from rowlock.store.operation import On, Operation, Step, check_database
from rowlock.store.payload_schemas import save_for_enqueue


def enqueue(
    db: Database, requests: Requests, caller: Connection | None = None
) -> Operation[dict[Job[Any, Any], list[Enqueued]]]:
    """Insert jobs atomically. With `caller`, use its transaction and don't commit it.

    Without a caller, the jobs are committed on return. Raises `EnqueueValueError`, `EnqueueBusy`, the errors of
    `operation.run`, and any error with which a feature rejects the enqueue.
    """
    _check_expiry(db, requests)
    extra = [writes for feature in db.features if (writes := feature.enqueue_writes(db, requests)) is not None]
    if caller is not None:
        if not extra and (written := (yield from _join_unchecked(db, requests))):
            return written
        yield from check_database(db)
    yield from save_for_enqueue(db, {job._parameters.fingerprint: job._parameters.schema for job in requests}, caller)
    insertions = _insertions(db, requests)
    several = bool(extra) or len(insertions) > 1

    def before_insert(conn: Connection) -> None:
        for writes in extra:
            writes.before_insert(conn)

    def after_insert(conn: Connection) -> None:
        jobs = [pair for job, each in insertions.items() for pair in zip(requests[job], each.results(), strict=True)]
        for writes in extra:
            writes.after_insert(conn, jobs)

    def write_together(conn: Connection) -> None:
        insertions.update(_insertions(db, requests))  # this may be a second try, after a rollback
        with db.transaction(conn):
            before_insert(conn)
            for each in insertions.values():
                each.write_alone(conn)
            after_insert(conn)

    first = next(iter(insertions.values()))
    # An autocommit connection can't make several statements atomic, so use Rowlock's own.
    has_more_statements = several or first.windowed or len(next(iter(requests.values()))) > 1
    if caller is None or (has_more_statements and (yield Step(db.dialect.enqueue.is_autocommit))):
        yield Step(write_together if several else first.write_alone, On.OWN)
    else:
        if extra:
            yield Step(before_insert)
        yield from _join_all(db, insertions.values(), caller)
        if extra:
            yield Step(after_insert)
    return {job: each.results() for job, each in insertions.items()}


def write_in_transaction(conn: Connection, db: Database, requests: Requests) -> dict[Job[Any, Any], list[Enqueued]]:
    """Insert jobs in an open transaction on Rowlock's own connection. Their payload schemas must be saved."""
    extra = [writes for feature in db.features if (writes := feature.enqueue_writes(db, requests)) is not None]
    for writes in extra:
        writes.before_insert(conn)
    results: dict[Job[Any, Any], list[Enqueued]] = {}
    for job, insertion in _insertions(db, requests).items():
        insertion.write_alone(conn)
        results[job] = insertion.results()
    jobs = [pair for job, of_job in results.items() for pair in zip(requests[job], of_job, strict=True)]
    for writes in extra:
        writes.after_insert(conn, jobs)
    return results


def _check_expiry(db: Database, requests: Requests) -> None:
    for job, of_job in requests.items():
        for request in of_job:
            if request.expires is not None:  # the host's clock only refuses a call; it never sets a stored time
                request.check_expiry(job.name, db.clock.host_now())


def _join_unchecked(db: Database, requests: Requests) -> Operation[dict[Job[Any, Any], list[Enqueued]]]:
    """Try an INSERT that checks the caller's database itself, which saves a round trip. Return nothing if it can't."""
    if db.dialect.enqueue.checks_database and len(requests) == 1:
        [(job, of_job)] = requests.items()
        if len(of_job) == 1 and job._parameters.fingerprint in db.payload_schemas:
            insertion = Insertion(db, job._insert_policy, of_job)
            if (yield Step(lambda conn: insertion.join_if_at(conn, last_tables_id(conn, db)))):
                return {job: insertion.results()}
    return {}


def _insertions(db: Database, requests: Requests) -> dict[Job[Any, Any], Insertion]:
    """Return the insertions sorted by job name, so that two enqueues with keys can't deadlock."""
    return {job: Insertion(db, job._insert_policy, requests[job]) for job in sorted(requests, key=attrgetter("name"))}


def _join_all(db: Database, insertions: Collection[Insertion], caller: Connection) -> Operation[None]:
    try:
        for insertion in insertions:
            yield from _join(db, insertion, caller)
    except (RowlockError, DBAPIError) as failure:
        for insertion in insertions:
            if insertion.leaves_partial_insert(failure):
                yield Step(insertion.undo)
        raise


def _join(db: Database, insertion: Insertion, caller: Connection) -> Operation[None]:
    error: DBAPIError | None = None
    if insertion.has_keys and db.dialect.enqueue.checks_keys_on_own_connection:
        error = yield Step(lambda own: insertion.insert_under_key_lock(own, caller), On.OUTSIDE_SNAPSHOT)
    if error is None and (yield Step(insertion.join)):
        error = yield Step(lambda own: insertion.remove_duplicates(own, caller), On.OUTSIDE_SNAPSHOT)
    if error is not None:
        raise error
