"""The page of limits, and its form."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import whole_number


def limits(page: PageContext) -> Response:
    """List the limits."""
    per = {name: limit.per.text for name, limit in page.views.app.declared_limits.items() if limit.per}
    return page.render("limits.html", limits=page.views.limits.list(database=page.database), per=per)


def change_limit(page: PageContext) -> Response:
    """Override a limit, or reset it to its declared values."""
    name, api = page.raw_param("name") or "", page.views.limits
    if page.param("action") == "reset":
        api.reset(name, by=page.by, database=page.database)
        return page.redirect("/limits", f"Limit {name} is as the program declares it.")
    concurrency, rate = whole_number(page.param("concurrency")), whole_number(page.param("rate"))
    api.set(name, concurrency=concurrency, rate=rate, by=page.by, database=page.database)
    return page.redirect("/limits", f"Limit {name} is changed.")
