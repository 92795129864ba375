"""Write the records of an enqueue, in the caller's transaction or in a short one of Rowlock's own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.errors import RowlockError, WrongDatabase
from rowlock.model.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.job import Job
from rowlock.store import batches
from rowlock.store.jobs.insert import Insertion
from rowlock.store.operation import On, Operation, Step

if TYPE_CHECKING:
    from rowlock.store.database import Database


def enqueue(
    db: Database, job: Job[Any, Any], requests: Sequence[EnqueueRequest], caller: Connection | None = None
) -> Operation[list[Enqueued]]:
    """Write records, in the transaction of `caller` if it is given. It is never committed nor rolled back here.

    Without a caller the records are durable at the end. Raises EnqueueBusy, and what `operate.run` raises. For records
    of a batch, also NotFound and InvalidState.
    """
    for request in requests:
        if request.batch is not None:
            return (yield from _enqueue_members(db, job, requests, caller))
    insertion = Insertion(db, job, requests)
    # If each statement on the caller's connection commits, a record could not be taken back.
    if caller is None or (insertion.windowed and (yield Step(db.dialect.is_autocommit))):
        yield Step(insertion.write_alone, On.OWN)
        return insertion.results()
    error: DBAPIError | None = None
    try:
        if insertion.has_keys and db.dialect.checks_keys_on_own_connection:
            error = yield Step(lambda own: insertion.join_in_turn(own, caller), On.BESIDE)
        if error is None and (yield Step(insertion.join)):
            error = yield Step(lambda own: insertion.judge_beside(own, caller), On.BESIDE)
        if error is not None:
            raise error
    except (RowlockError, DBAPIError) as failure:
        if insertion.leaves_part(failure):
            yield Step(insertion.undo)
        raise
    return insertion.results()


def _enqueue_members(
    db: Database, job: Job[Any, Any], requests: Sequence[EnqueueRequest], caller: Connection | None
) -> Operation[list[Enqueued]]:
    """Write records of batches. Duplicates belong to the batch, too, so that it waits for them."""
    given = {request.batch for request in requests if request.batch is not None}
    if others := [batch for batch in given if batch.database != db.name]:
        raise WrongDatabase(
            f"job {job.name!r} is on database {db.name!r}, and batch {others[0].id} in {others[0].database!r}; all "
            f"records of a batch are in one database"
        )

    def keep_open(conn: Connection) -> None:
        batches.keep_open(conn, db, [batch.id for batch in given])

    def add(conn: Connection, results: Sequence[Enqueued]) -> None:
        pairs = zip(requests, results, strict=True)
        batches.add(conn, db, [(request.batch, each.id) for request, each in pairs if request.batch is not None])

    def write(conn: Connection) -> list[Enqueued]:
        with db.transaction(conn):
            keep_open(conn)
            insertion = Insertion(db, job, requests)
            insertion.write_alone(conn)
            add(conn, insertion.results())
        return insertion.results()

    if caller is None or (yield Step(db.dialect.is_autocommit)):
        return (yield Step(write, On.OWN))
    yield Step(keep_open)
    plain = [msgspec.structs.replace(request, batch=None) for request in requests]
    results = yield from enqueue(db, job, plain, caller)
    yield Step(lambda conn: add(conn, results))
    return results
