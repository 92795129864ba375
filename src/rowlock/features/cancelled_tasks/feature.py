"""Connects cancelled tasks to the core.

A Celery task's result would stay `PENDING` after a cancel, and its chord would wait forever. Any process can cancel a
job, but only `celery worker` is sure to reach Celery's results. So the worker that gets the cancel's follow-up enqueues
a job for it (`announcements.py`). That worker may belong to a program without Celery, so this isn't in the adapter.
"""

from collections.abc import Collection, Sequence
from typing import override

from rowlock.model.jobs.enqueue_options import NOTES_QUEUE
from rowlock.worker.feature import Feature, ServiceContext
lazy from rowlock.features.cancelled_tasks import announcements
lazy from rowlock.worker.background_service import Service
lazy from rowlock.worker.state.job_hooks import Query


class CancelledTasksFeature(Feature):
    """The feature that turns the cancel of a task's job into Celery's revocation."""

    name = "cancelled_tasks"

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        async def follow_up(query: Query, job_ids: Sequence[int]) -> Collection[int]:
            if await query(context.db.arun_if_due(announcements.enqueue, job_ids)):
                context.wake([NOTES_QUEUE])
            return ()

        context.hooks.on_follow_up.append(follow_up)
        return []
