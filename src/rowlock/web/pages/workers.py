"""The page of workers."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.admin.schemas.sums import sum_workers
from rowlock.web.page import PageContext


def workers(page: PageContext) -> Response:
    """List the worker processes, and what they do."""
    found = page.scope.each(lambda name: page.views.workers.list(database=name))
    return page.render("workers.html", workers=sum_workers(found))
