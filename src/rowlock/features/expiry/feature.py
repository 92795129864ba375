"""Connects expiry to the core.

The claim itself skips expired jobs, so none starts late, however far behind this feature is. `Expirer`, on the worker's
event loop, only ends them. It cancels a pending job, or begins the compensations of a saga that has missed its
deadline. The claim can't do that, because it never reads jobs that are on hold or in a paused queue.

Workers don't coordinate their expirers. Each skips locked rows, and checks a job again under its lock, because the job
may have been claimed or been given more time.
"""

from collections.abc import Sequence
from typing import override

from rowlock.worker.feature import Feature, ServiceContext
lazy from rowlock.features.expiry.expirer import Expirer
lazy from rowlock.worker.background_service import Service


class ExpiryFeature(Feature):
    """The feature that cancels and counts expired jobs."""

    name = "expiry"

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        return [Expirer(context)]
