"""The audit log page."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import whole_number


def audit(page: PageContext) -> Response:
    """List what operators did."""
    by, after = page.raw_param("by"), whole_number(page.param("after"))
    return page.render("audit.html", found=page.views.audit.list(by=by, after=after, database=page.database), by=by)
