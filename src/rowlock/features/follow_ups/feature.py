"""Connects follow-ups to the core.

`FollowUpDispatcher`, on the worker's event loop, passes the jobs in `rowlock_follow_up` to the other features.
`store/jobs/follow_ups.py` inserts these rows. Without them, each feature would have to scan all that waits for a job's
end, and a cancel would take longer with every waiting workflow.

A row is deleted only after all hooks have handled it, and it isn't locked meanwhile. So after a crash, or with several
workers, a hook gets the same job again, and must be idempotent. It returns the jobs that it couldn't finish, and their
rows stay for a later poll.
"""

from collections.abc import Sequence
from typing import override

from rowlock.store import schema
from rowlock.worker.feature import Feature, ServiceContext
lazy from rowlock.features.follow_ups.dispatcher import FollowUpDispatcher
lazy from rowlock.worker.background_service import Service


class FollowUpsFeature(Feature):
    """The feature that spares the others a search for the jobs that have ended."""

    name = "follow_ups"
    tables = {schema.follow_up: None}  # a row is deleted once it is handled

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        return [FollowUpDispatcher(context)]
