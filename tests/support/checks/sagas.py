"""Checks of docs/guides/write-jobs/sagas.md."""

import importlib
from typing import Any

from rowlock.testing import TestApp
from support.checks import printed


def a_cancel_releases_the_flight_and_the_fallback(_: Any) -> None:
    trips = importlib.import_module("trips")
    with TestApp(trips.app) as t:
        job = trips.trip.enqueue()
        assert printed(t.drain) == ["reserving flight", "releasing hotel", "reserving hostel"]
        t.jobs.cancel(job.id)
        assert sorted(printed(t.drain)) == ["releasing flight", "releasing hostel", "releasing hotel"]
