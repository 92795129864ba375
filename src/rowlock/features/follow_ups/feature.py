"""Connects follow-ups to the core."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from typing_extensions import override

from rowlock.store import schema
from rowlock.worker.feature import Feature, ServiceContext

if TYPE_CHECKING:
    from rowlock.worker.background_service import Service


class FollowUpsFeature(Feature):
    """The feature that spares the others a search for the jobs that have ended."""

    name = "follow_ups"
    tables = {schema.follow_up: None}  # a row is deleted once it is handled

    @override
    def job_services(self, context: ServiceContext) -> Sequence[Service]:
        from rowlock.features.follow_ups.dispatcher import FollowUpDispatcher

        return [FollowUpDispatcher(context)]
