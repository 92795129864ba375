"""The page of workers."""

from starlette.responses import Response

from rowlock.admin.schemas.sums import sum_workers
from rowlock.web.page import PageContext
from rowlock.web.pages.truncation import cut_rows


def workers(page: PageContext) -> Response:
    """List the worker processes, and what they do."""
    all_workers = sum_workers(page.scope.each(lambda name: page.views.workers.list(database=name)))
    shown = cut_rows(
        all_workers,
        lambda each: each.is_alive,
        lambda each: (-sum(each.running.values()) - sum(each.running_rows.values()), not each.is_alive),
    )
    return page.render("workers.html", workers=shown, total=len(all_workers))
