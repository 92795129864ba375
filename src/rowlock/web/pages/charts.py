"""The charts of all jobs, of one job, or of one queue."""

from __future__ import annotations

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_filter
from rowlock.store.history import history, totals
from rowlock.web.chart import all_charts
from rowlock.web.page import PageContext
from rowlock.worker.feature import consumed_tables

PERIODS = {"6h": ("6 hours", 24), "24h": ("24 hours", 96), "7d": ("7 days", 672)}
"""Each period's label, and its length in quarters of an hour."""


def charts(page: PageContext) -> Response:
    """Show throughput, failures, run time and waiting time, and their totals for each job."""
    wanted = checked_filter(job=page.raw_param("job"), queue=page.raw_param("queue"))
    period = page.param("period") or "24h"
    if period not in PERIODS:
        raise HTTPException(400, f"The period must be one of {', '.join(PERIODS)}.")
    _, quarters = PERIODS[period]
    rows = page.db.run(totals, quarters, wanted.queue, wanted.job)
    return page.render(
        "charts.html",
        charts=all_charts(page.db.run(history, quarters, wanted.queue, wanted.job)),
        rows=sorted(rows, key=lambda row: (-row.failed, -row.succeeded)),
        job=wanted.job,
        queue=wanted.queue,
        period=period,
        periods=PERIODS,
        queue_tables={each.queue for each in consumed_tables(page.views.app)},
    )
