"""Write the records of an enqueue, in the caller's transaction or in a short one of Rowlock's own."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import RowlockError, WrongDatabase
from rowlock.features.batches import sql as batches
from rowlock.model.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.job import Job
from rowlock.store.jobs.insert import Insertion
from rowlock.store.operation import On, Operation, Step
from rowlock.store.payload_schemas import save_for_enqueue

if TYPE_CHECKING:
    from rowlock.store.database import Database


Requests = Mapping[Job[Any, Any], Sequence[EnqueueRequest]]


def enqueue(
    db: Database, requests: Requests, caller: Connection | None = None
) -> Operation[dict[Job[Any, Any], list[Enqueued]]]:
    """Write records, all or none, in the transaction of `caller` if it is given. That is never ended here.

    Without a caller the records are durable at the end. Raises EnqueueBusy, and what `operate.run` raises. For records
    of a batch, also NotFound and InvalidState.
    """
    open_batches = _batches_of(db, requests)
    yield from save_for_enqueue(db, {job._parameters.fingerprint: job._parameters.schema for job in requests}, caller)
    insertions = _insertions(db, requests)
    several = bool(open_batches) or len(insertions) > 1

    def add_members(conn: Connection) -> None:
        """Duplicates belong to the batch, too, so that it waits for them."""
        pairs = (pair for job, each in insertions.items() for pair in zip(requests[job], each.results(), strict=True))
        batches.add(conn, db, [(request.batch, each.id) for request, each in pairs if request.batch is not None])

    def write_together(conn: Connection) -> None:
        insertions.update(_insertions(db, requests))  # this may be a second try, after a rollback
        with db.transaction(conn):
            batches.keep_open(conn, db, open_batches)
            for each in insertions.values():
                each.write_alone(conn)
            add_members(conn)

    first = next(iter(insertions.values()))
    # If each statement on the caller's connection commits, a record could not be taken back.
    if caller is None or ((several or first.windowed) and (yield Step(db.dialect.is_autocommit))):
        yield Step(write_together if several else first.write_alone, On.OWN)
    else:
        if open_batches:
            yield Step(lambda conn: batches.keep_open(conn, db, open_batches))
        yield from _join_all(db, insertions.values(), caller)
        if open_batches:
            yield Step(add_members)
    return {job: each.results() for job, each in insertions.items()}


def _insertions(db: Database, requests: Requests) -> dict[Job[Any, Any], Insertion]:
    """Jobs are written in one order everywhere, so that two enqueues with keys can't deadlock."""
    return {job: Insertion(db, job, requests[job]) for job in sorted(requests, key=attrgetter("name"))}


def _batches_of(db: Database, requests: Requests) -> set[int]:
    given = {each.batch: job for job, of_job in requests.items() for each in of_job if each.batch is not None}
    for batch, job in given.items():
        if batch.database != db.name:
            raise WrongDatabase(
                f"job {job.name!r} is on database {db.name!r}, and batch {batch.id} in {batch.database!r}; all "
                f"jobs of a batch are in one database"
            )
    return {batch.id for batch in given}


def _join_all(db: Database, insertions: Collection[Insertion], caller: Connection) -> Operation[None]:
    try:
        for insertion in insertions:
            yield from _join(db, insertion, caller)
    except (RowlockError, DBAPIError) as failure:
        for insertion in insertions:
            if insertion.leaves_part(failure):
                yield Step(insertion.undo)
        raise


def _join(db: Database, insertion: Insertion, caller: Connection) -> Operation[None]:
    error: DBAPIError | None = None
    if insertion.has_keys and db.dialect.checks_keys_on_own_connection:
        error = yield Step(lambda own: insertion.join_in_turn(own, caller), On.BESIDE)
    if error is None and (yield Step(insertion.join)):
        error = yield Step(lambda own: insertion.judge_beside(own, caller), On.BESIDE)
    if error is not None:
        raise error
