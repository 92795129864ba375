"""Connects retention to the core."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from typing_extensions import override

from rowlock.features.retention.registry import lifecycles_of
from rowlock.store import schema
from rowlock.worker.feature import Feature, consumed_tables
from rowlock.worker.setup.application import AppView
from rowlock.worker.setup.findings import Finding

if TYPE_CHECKING:
    from rowlock.worker.background_service import Service
    from rowlock.worker.monitoring.outage import Outage
    from rowlock.worker.state.resources import WorkerResources


class RetentionFeature(Feature):
    """Runs a sweeper for each database, and refuses lifecycles that would delete unprocessed rows."""

    name = "retention"
    fault_points = ("sweeper",)
    tables = {schema.sweep: None}

    @override
    def has_work(self, app: AppView) -> bool:
        return bool(lifecycles_of(app))

    @override
    def check(self, app: AppView) -> Iterator[Finding]:
        for table in consumed_tables(app):
            if why := lifecycles_of(app).check_consumed(table):
                yield table.finding(self.name, why)

    @override
    def worker_services(
        self, app: AppView, resources: WorkerResources, outages: Mapping[str, Outage]
    ) -> Sequence[Service]:
        from rowlock.features.retention.sweeper import sweepers

        return sweepers(app, resources, outages)
