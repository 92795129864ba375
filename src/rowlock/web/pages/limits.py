"""The page of limits, and its form."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import Page
from rowlock.web.pages.parameters import whole_number


def limits(page: Page) -> Response:
    """List the limits."""
    per = {name: limit.per.text for name, limit in page.views.app.declared_limits.items() if limit.per}
    return page.draw("limits.html", limits=page.views.limits.list(database=page.database), per=per)


def change_limit(page: Page) -> Response:
    """Override a limit, or reset it to its declared values."""
    name, does = page.asked_name("name") or "", page.views.limits
    if page.asked("action") == "reset":
        does.reset(name, by=page.by, database=page.database)
        return page.back("/limits", f"Limit {name} is as the program declares it.")
    concurrency, rate = whole_number(page.asked("concurrency")), whole_number(page.asked("rate"))
    does.set(name, concurrency=concurrency, rate=rate, by=page.by, database=page.database)
    return page.back("/limits", f"Limit {name} is changed.")
