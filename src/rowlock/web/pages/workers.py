"""The page of workers."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import PageContext


def workers(page: PageContext) -> Response:
    """List the worker processes, and what they do."""
    return page.render("workers.html", workers=page.views.workers.list(database=page.database))
