"""The dead rows of a queue table: their list, and the preview and the form that replay or purge them."""

from dataclasses import replace
from functools import partial

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.dead_rows import PARTICIPLES, RowChange
from rowlock.model.helpers.validation import short_repr
from rowlock.store.admin.audit import Action
from rowlock.store.admin.dead_rows import id_text
from rowlock.web import id_list
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import PAGE_SIZE
from rowlock.worker.feature import consumed_tables

MAX_CHANGED_ROWS = 10_000
"""The maximum number of rows that one request changes."""


def dead_rows(page: PageContext) -> Response:
    """List a subscription's dead rows."""
    queue, database = _subscription(page)
    view = _view(page)
    read = partial(page.views.queues.dead_rows, queue, error=view["error"], database=database)
    rows = read(limit=PAGE_SIZE, after=view["after"], payloads=page.access.payloads)
    if rows.total is None:
        rows = replace(rows, total=read(limit=1).total)
    return page.render("dead_rows.html", view=view, rows=rows, id_text=id_text, whole=page.raw_param("whole"))


def preview(page: PageContext) -> Response:
    """Show how many rows an action would change, and ask for confirmation."""
    page.require_act()
    rows = _read_change(page, "id", "chosen")
    ids = page.params("id")
    if page.param("chosen") and not ids:
        raise HTTPException(400, "No rows are selected. Select at least one first.")
    plan = rows.run(ids or None, dry_run=True, limit=MAX_CHANGED_ROWS + 1)
    previewed = [id_text(each) for each in plan.ids[:MAX_CHANGED_ROWS]]
    return page.render(
        "change_rows.html",
        view=_view(page),
        action=rows.action,
        effect=plan.effect,
        skipped=rows.omissions(plan),
        ids=previewed,
        has_more=plan.count > len(previewed),
        previewed=id_list.pack_texts(previewed),
    )


def change(page: PageContext) -> Response:
    """Apply an action to the previewed rows that are still dead."""
    rows = _read_change(page, "previewed")
    result = rows.run(id_list.unpack_texts(page.param("previewed") or "", MAX_CHANGED_ROWS))
    return page.redirect("/rows", rows.summary(result), **_view(page))


def _view(page: PageContext) -> dict[str, str | None]:
    """Return the parameters of the list. A change passes them on, so that it returns to the same page."""
    if page.param("error") and not page.access.payloads:  # the column can have any text
        raise HTTPException(403, "You may not see the errors of rows, so you can't select by them. Remove the filter.")
    return {"queue": page.raw_param("queue"), "error": page.param("error"), "after": page.raw_param("after")}


def _read_change(page: PageContext, *other_parameters: str) -> RowChange:
    view = _view(page)
    page.accept_only("action", *view, *other_parameters)
    queue, database = _subscription(page)
    if (action := page.param("action")) not in PARTICIPLES:
        raise HTTPException(400, "There is no such action. Reload the page, and try again.")
    return RowChange(page.views.app, Action(action), queue, database, view["error"], page.by)


def _subscription(page: PageContext) -> tuple[str, str]:
    """Return the name of the request's subscription, and its database. The user must be allowed to see that."""
    name = page.raw_param("queue") or ""
    covered = page.scope.databases
    databases = [
        each.database for each in consumed_tables(page.views.app) if each.queue == name and each.database in covered
    ]
    if not databases:
        raise HTTPException(404, f"There is no queue table {short_repr(name)} here. Choose one on the Failures page.")
    if len(databases) > 1:
        raise HTTPException(400, f"Several databases have a queue table {name!r}. Choose one in the menu first.")
    return name, databases[0]
