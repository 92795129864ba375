"""Enqueue the jobs that announce a cancel to Celery. `celery/revocations.py` has their handler.

A Celery task's result would stay `PENDING` after a cancel, and its chord would wait forever. Any process can cancel a
job, but only `celery worker` is sure to reach Celery's results. So the worker that gets the cancel's follow-up enqueues
a job for it. That worker may belong to a program without Celery, so this isn't in the adapter.
"""

from collections.abc import Collection, Sequence
from datetime import timedelta

from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.model.helpers.durations import whole_ms
from rowlock.model.jobs.enqueue_options import NOTES_QUEUE, TASK_HEADER, EnqueueRequest
from rowlock.model.jobs.job_options import InsertPolicy
from rowlock.model.payload.parameters import Parameters
from rowlock.model.payload.signature import read_parameters
from rowlock.store.admin import records
from rowlock.store.jobs.enqueue import insert_jobs
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.worker.background_service import ServiceContext
from rowlock.worker.state.job_hooks import Query

ANNOUNCE_REVOKED = "rowlock.celery.announce_revoked"
MAX_ATTEMPTS = 5
TIMEOUT = timedelta(hours=1)
"""The longest timeout that every `celery worker` accepts."""
_SLACK = timedelta(seconds=1)
"""Covers the time between reading the clock here and in the insert."""


def _signature(job: int, signal: str | int = "TERM") -> None:
    """Stand in for the adapter's `announce_revoked`, which can't be imported without Celery."""


_PARAMETERS = Parameters(read_parameters(_signature, job=ANNOUNCE_REVOKED, names={}), where=ANNOUNCE_REVOKED, names={})


async def follow_up(context: ServiceContext, query: Query, job_ids: Sequence[int]) -> Collection[int]:
    """Announce the cancelled tasks among these jobs. This is a hook of the follow-ups' dispatcher."""
    if await query(context.db.arun_if_due(enqueue, job_ids)):
        context.wake([NOTES_QUEUE])
    return ()


def enqueue(conn: Connection, db: SqlContext, job_ids: Sequence[int]) -> bool:
    """Enqueue an announcement for each of these jobs that is a cancelled task. Return whether there was one."""
    # Celery already knows of a task that has expired, or that its worker has `Discarded`, which leaves a summary.
    cancelled_at = {
        job.id: job.finished_at
        for job in records.get_many(conn, db, job_ids)
        if job.state is State.CANCELLED and job.finished_at is not None and TASK_HEADER in job.headers
        if job.category == ErrorCategory.CANCELLED and job.error_summary is None
    }
    if not cancelled_at:
        return False
    with db.transaction(conn):
        # An announcement since the cancel is a duplicate. It comes from Celery's `revoke`, or from another worker.
        since_cancel = max(database_now(conn, db) - min(cancelled_at.values()), timedelta(0))
        policy = InsertPolicy(ANNOUNCE_REVOKED, (ANNOUNCE_REVOKED,), whole_ms(since_cancel + _SLACK))
        insert_jobs(conn, db, policy, [_request(id) for id in sorted(cancelled_at)], own=True)
    return True


def _request(job_id: int) -> EnqueueRequest:
    return EnqueueRequest(
        payload=f'{{"job":{job_id}}}',
        fingerprint=_PARAMETERS.fingerprint_of(["job"]),
        queue=NOTES_QUEUE,
        priority=0,
        max_attempts=MAX_ATTEMPTS,
        timeout_ms=whole_ms(TIMEOUT),
        key=str(job_id),
    )
