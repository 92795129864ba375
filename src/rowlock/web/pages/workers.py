"""The page of workers."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import Page


def workers(page: Page) -> Response:
    """List the worker processes, and what they do."""
    return page.draw("workers.html", workers=page.views.workers.list(database=page.database))
