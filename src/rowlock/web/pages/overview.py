"""The overview page."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from starlette.responses import Response

from rowlock.features.schedules.inspection import changed
from rowlock.store.history import history
from rowlock.web.chart import throughput
from rowlock.web.page import Page
from rowlock.web.pages.failures import failure_groups
from rowlock.web.pages.queues import queue_rows

QUARTERS = 96
"""The number of 15-minute intervals in the overview's chart: one day."""
DESERTED = timedelta(seconds=10)
"""The overview warns if jobs are overdue by this much and no worker is alive."""


def overview(page: Page) -> Response:
    """Show the overview: failures first, then the backlog of each queue."""
    queues = queue_rows(page)
    quarters = page.db.run(history, QUARTERS)
    oldest = min((queue.oldest for queue in queues if queue.oldest), default=None)
    workers = sum(worker.is_alive for worker in page.views.workers.list(database=page.database))
    return page.draw(
        "overview.html",
        chart=throughput(quarters),
        queues=queues,
        due=sum(queue.due for queue in queues),
        later=sum(queue.later for queue in queues),
        running=sum(queue.running for queue in queues),
        oldest=oldest,
        workers=workers,
        # A heartbeat can be missing for a moment, so warn only if jobs are overdue, too.
        deserted=not workers and oldest is not None and datetime.now(UTC) - oldest > DESERTED,
        failures=failure_groups(page),
        changed=page.db.run(changed, page.views.program),
    )
