"""Keep a workflow with an ordered lock from waiting for a job that waits for it.

Such a workflow keeps its turn until it ends. A descendant with the same lock is younger, and would wait for that end.
So it is stored as not ordered, and runs in the workflow's turn. A descendant with another ordered lock is refused,
because two workflows could each have the turn that the other's child needs.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.errors import ArgumentError
from rowlock.model.jobs.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.jobs.job import Job
from rowlock.store import schema
from rowlock.store.dialects.base import fetch

_LOCK_AND_PARENT = text("""
SELECT CASE WHEN j.ordered = 1 THEN j.lock_name END AS ordered_lock,
       (SELECT b.parent_id FROM rowlock_batch b WHERE b.id = j.batch_id) AS parent_id
  FROM rowlock_job j WHERE j.id = :id""")


def ordered_lock_of(conn: Connection, job_id: int) -> str | None:
    """Return the ordered lock of this job, or else of its nearest ancestor that has one."""
    ancestor: int | None = job_id
    while ancestor is not None:
        rows = fetch(conn, _LOCK_AND_PARENT, {"id": ancestor})
        if not rows:  # it has been purged
            return None
        if rows[0].ordered_lock is not None:
            return rows[0].ordered_lock
        ancestor = rows[0].parent_id
    return None


def check(job: Job[Any, Any], request: EnqueueRequest, ordered_lock: str) -> None:
    """Raise `ArgumentError` if a workflow with this `ordered_lock` could wait forever for this call."""
    if not request.ordered:
        return
    if request.lock not in (None, ordered_lock):
        raise ArgumentError(
            f"Job {job.name!r} has another ordered lock than the workflow that would wait for it. Two such workflows "
            "could wait for each other forever. Use the workflow's lock, or enqueue the job in a step without waiting."
        )
    if request.key is not None:  # also without a lock, because the key's job can have one
        raise ArgumentError(
            f"Job {job.name!r} is ordered and part of an ordered workflow, so it can't have a key. The key could "
            "belong to a job that waits for this workflow's end. Remove the key."
        )


def as_unordered(request: EnqueueRequest) -> EnqueueRequest:
    """Return a call that still takes its lock, but doesn't wait for older jobs."""
    return msgspec.structs.replace(request, ordered=False)


@dataclass(frozen=True)
class CheckBatches:
    """The check of an enqueue that adds ordered jobs to batches. A parent waits for its child's `ctx.batch`."""

    batch_ids: set[int]

    def before_insert(self, conn: Connection) -> None:
        """Raise `ArgumentError` if a workflow with an ordered lock waits for one of the batches."""
        for batch_id in sorted(self.batch_ids):
            parent = conn.scalar(select(schema.batch.c.parent_id).where(schema.batch.c.id == batch_id))
            if parent is not None and ordered_lock_of(conn, parent) is not None:
                raise ArgumentError(
                    f"An ordered job can't join batch {batch_id}, because a workflow with an ordered lock waits for "
                    "that batch. They could wait for each other forever. Use ctx.child, or remove batch=."
                )

    def after_insert(self, conn: Connection, jobs: Sequence[tuple[EnqueueRequest, Enqueued]]) -> None:
        """Write nothing."""
