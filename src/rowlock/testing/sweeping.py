"""Retention in a test case: the worker's own sweeper, on the test's clock and in the test's thread."""

from collections.abc import Callable
from typing import Any

from rowlock.features.retention.reports import SweepReport
from rowlock.features.retention.sweeper import Sweeper
from rowlock.testing.app_view import CaseAppView
from rowlock.worker.monitoring.events import EventEmitter
from rowlock.worker.monitoring.health import LoopHeartbeat
from rowlock.worker.monitoring.outage import Outage, ServiceHealth

LEASE_OWNER = "test case"
"""A fixed token for the sweep lease. If a sweep is interrupted, the next one can reuse the lease instead of waiting."""


async def sweep(app: CaseAppView) -> SweepReport:
    """Sweep every database until nothing is due."""
    total = SweepReport()
    events = EventEmitter(app._hooks)
    for db in app.databases.values():
        health = ServiceHealth(Outage(db, events), LoopHeartbeat("sweeper"))
        sweeper = Sweeper(app, db, health, events, run_blocking=_run_inline, token=LEASE_OWNER, paced=False)
        while True:
            report = await sweeper.sweep()
            assert report is not None  # no other process sweeps the databases of a test
            total = total._plus(report)
            if report.finished or not (report.swept or report.skipped):
                break
    return total


async def _run_inline(work: Callable[[], Any]) -> Any:
    return work()
