"""The charts of all jobs, of one job, or of one queue."""

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.model.admin.job_filter import checked_values
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.history import MINUTE, QUARTER, ROLLUP, Period, read_history, read_totals
from rowlock.web.chart import all_charts
from rowlock.web.page import PageContext
from rowlock.worker.feature import consumed_tables

PERIODS = {
    "1h": ("hour", Period(60, MINUTE)),
    "6h": ("6 hours", Period(24, QUARTER)),
    "24h": ("24 hours", Period(96, QUARTER)),
    "7d": ("7 days", Period(84, ROLLUP)),
}
"""Each period's label, which follows "the last", and its buckets."""


def charts(page: PageContext) -> Response:
    """Show throughput, failures, run time and waiting time, and their totals for each job."""
    filter_values = checked_values({name: page.raw_param(name) for name in ("job", "queue")})
    job = filter_values.get("job")
    queue = filter_values.get("queue")
    period = page.param("period")
    if not period:  # a nightly job has nothing to show for the last hour
        period = "1h" if page.db.run(read_totals, PERIODS["1h"][1], queue, job, limit=1) else "24h"
    if period not in PERIODS:
        raise HTTPException(400, f"The period must be one of {', '.join(PERIODS)}.")
    _, buckets = PERIODS[period]
    rows = page.db.run(read_totals, buckets, queue, job, bins=True, limit=MAX_ROWS + 1)
    return page.render(
        "charts.html",
        charts=all_charts(page.db.run(read_history, buckets, queue, job, bins=True)),
        rows=sorted(rows, key=lambda row: (-row.failed, -row.succeeded))[:MAX_ROWS],
        is_cut=len(rows) > MAX_ROWS,
        job=job,
        queue=queue,
        period=period,
        periods=PERIODS,
        queue_tables={each.queue for each in consumed_tables(page.views.app)},
    )
