"""The pages to which a refused filter, selection or priority returns."""

from starlette.responses import Response

from rowlock.model.admin.job_filter import FILTERS
from rowlock.web.page import PageContext
from rowlock.web.pages.jobs import jobs


def filter_form(page: PageContext) -> Response:
    """Show the filters as they were typed. There is no list, because it would have other jobs than the user means."""
    return page.render("wrong_filter.html", filter=_typed_filter(page))


def before_preview(page: PageContext) -> Response:
    """Show the form that has asked for a preview."""
    if page.param("action") == "prioritize" and page.param("to"):
        return page.render("priority.html", filter=_typed_filter(page), ids=page.params("id"))
    return jobs(page) if page.param("chosen") else filter_form(page)


def _typed_filter(page: PageContext) -> dict[str, str]:
    return {name: text for name in FILTERS if (text := page.raw_param(name))}
