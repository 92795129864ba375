"""The page of failure groups."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.admin.queues import table_queues
from rowlock.admin.schemas.sums import sum_failures
from rowlock.model.settlement import State
from rowlock.store.admin import failures as failure_store
from rowlock.store.db import in_snapshot
from rowlock.web.page import PageContext
from rowlock.web.redaction import visible_failure


def failures(page: PageContext) -> Response:
    """Show retrying, dead and blocked jobs, grouped by job and error, and the failed rows of queue tables."""
    found = sum_failures(page.scope.read(in_snapshot(failure_store.failures), retrying=True))
    groups = [visible_failure(page.access, each) for each in found]
    ended = [each for each in groups if each.state is not State.PENDING]
    tables = [each for found in page.scope.read(table_queues, page.views.app, tuple(State)).values() for each in found]
    return page.render(
        "failures.html",
        retrying=[each for each in groups if each.state is State.PENDING],
        ended=ended,
        tables=[each for each in tables if each.dead or each.pending.retrying or each.unreadable],
        badge=sum(each.count for each in ended) + sum(each.dead for each in tables),
    )
