"""Connects ordered locks to the core. The claim itself keeps the order."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from typing_extensions import override

from rowlock.worker.feature import Feature, ServiceContext

if TYPE_CHECKING:
    from rowlock.worker.background_service import Service


class OrderFeature(Feature):
    """The feature that keeps ordered jobs from waiting for a job that has ended."""

    name = "order"

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        from rowlock.features.order.releaser import Releaser

        releaser = Releaser(context)
        context.hooks.on_follow_up.append(releaser.follow_up)
        return [releaser]
