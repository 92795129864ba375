"""The page of failure groups."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.store.admin.failures import Failure
from rowlock.web.page import Page
from rowlock.web.redaction import visible_failure


def failure_groups(page: Page) -> list[Failure]:
    """Return the failure groups, as far as the user may see them."""
    return [visible_failure(page.access, each) for each in page.views.jobs.failures(database=page.database)]


def failures(page: Page) -> Response:
    """Show dead and blocked records, grouped by job and error."""
    return page.draw("failures.html", failures=failure_groups(page))
