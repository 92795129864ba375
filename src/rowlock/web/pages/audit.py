"""The audit log page."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import Page
from rowlock.web.pages.parameters import whole_number


def audit(page: Page) -> Response:
    """List what operators did."""
    by, after = page.asked_name("by"), whole_number(page.asked("after"))
    return page.draw("audit.html", found=page.views.audit.list(by=by, after=after, database=page.database), by=by)
