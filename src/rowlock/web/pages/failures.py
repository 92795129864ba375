"""The page of failure groups."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.admin.queues import table_queues
from rowlock.model.settlement import State
from rowlock.web.page import PageContext
from rowlock.web.redaction import visible_failure


def failures(page: PageContext) -> Response:
    """Show retrying, dead and blocked jobs, grouped by job and error, and the failed rows of queue tables."""
    found = page.views.jobs.failures(retrying=True, database=page.database)
    groups = [visible_failure(page.access, each) for each in found]
    ended = [each for each in groups if each.state is not State.PENDING]
    tables = page.db.run(table_queues, page.views.app, tuple(State))
    return page.render(
        "failures.html",
        retrying=[each for each in groups if each.state is State.PENDING],
        ended=ended,
        tables=[each for each in tables if each.dead or each.pending.retrying or each.unreadable],
        badge=sum(each.count for each in ended) + sum(each.dead for each in tables),
    )
