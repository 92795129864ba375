"""Connects expiry to the core. The claim itself skips expired jobs, so none starts while it awaits cancellation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from typing_extensions import override

from rowlock.worker.feature import Feature, ServiceContext

if TYPE_CHECKING:
    from rowlock.worker.background_service import Service


class ExpiryFeature(Feature):
    """The feature that cancels and counts expired jobs."""

    name = "expiry"

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        from rowlock.features.expiry.expirer import Expirer

        return [Expirer(context)]
