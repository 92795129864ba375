"""Connects retention to the engine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from typing_extensions import override

from rowlock.features.retention.registry import lifecycles_of
from rowlock.features.retention.sweeper import sweepers
from rowlock.store import schema
from rowlock.worker.application import AppView, SubscriptionView
from rowlock.worker.background_service import Service
from rowlock.worker.feature import Feature
from rowlock.worker.monitoring.outage import Outage
from rowlock.worker.resources import WorkerResources


class RetentionFeature(Feature):
    """Runs a sweeper for each database, and refuses subscriptions whose unprocessed rows it would delete."""

    name = "retention"
    tables = {schema.sweep: None}

    @override
    def has_work(self, app: AppView) -> bool:
        return bool(lifecycles_of(app))

    @override
    def check_subscription(self, app: AppView, subscription: SubscriptionView) -> str | None:
        return lifecycles_of(app).endangers(subscription)

    @override
    def worker_services(
        self, app: AppView, resources: WorkerResources, outages: Mapping[str, Outage]
    ) -> Sequence[Service]:
        return sweepers(app, resources, outages)
