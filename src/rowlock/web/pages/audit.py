"""The audit log page."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.admin.schemas.paging import audit_page
from rowlock.web.page import PageContext


def audit(page: PageContext) -> Response:
    """List what operators did."""
    by = page.raw_param("by")
    found = audit_page(page.views.audit, page.scope, by=by, after=page.param("after"))
    entries = found.items
    if page.is_one_schema or page.access.schemas is not None:  # a telemetry database has the entries of all
        entries = [(name, each) for name, each in entries if name in page.scope.databases]
    return page.render("audit.html", entries=entries, next=found.next, by=by)
