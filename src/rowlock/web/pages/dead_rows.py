"""The dead rows of a queue table: their list, and the preview and the form that replay or purge them."""

from collections.abc import Callable
from functools import partial

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.model.helpers.validation import pluralize, short_repr
from rowlock.store.admin.dead_rows import RowsResult, id_text, skip_notices
from rowlock.web import id_list
from rowlock.web.page import PageContext
from rowlock.web.pages.actions import MAX_CHANGED_JOBS, RESULT_PHRASES
from rowlock.web.pages.parameters import PAGE_SIZE
from rowlock.worker.feature import consumed_tables

MAX_CHANGED_ROWS = MAX_CHANGED_JOBS


def dead_rows(page: PageContext) -> Response:
    """List a subscription's dead rows."""
    queue, database = _subscription(page)
    rows = page.views.queues.dead_rows(
        queue, limit=PAGE_SIZE, after=page.raw_param("after"), payloads=page.access.payloads, database=database
    )
    return page.render(
        "dead_rows.html",
        queue=queue,
        table=rows.table,
        warning=rows.warning,
        rows=[(id_text(row.id), row) for row in rows.items],
        next=None if rows.next is None else id_text(rows.next),
    )


def preview(page: PageContext) -> Response:
    """Show how many rows an action would change, and ask for confirmation."""
    page.require_act()
    page.accept_only("queue", "action", "id", "chosen")
    queue, action, change = _read_action(page)
    ids = page.params("id")
    if page.param("chosen") and not ids:
        raise HTTPException(400, "No rows are selected. Select at least one first.")
    plan = change(dry_run=True, limit=MAX_CHANGED_ROWS + 1, **({"ids": ids} if ids else {}))
    previewed = [id_text(each) for each in plan.ids[:MAX_CHANGED_ROWS]]
    return page.render(
        "change_rows.html",
        queue=queue,
        action=action,
        effect=plan.effect,
        skipped=skip_notices(plan),
        ids=previewed,
        has_more=plan.count > len(previewed),
        previewed=id_list.pack_texts(previewed),
    )


def change(page: PageContext) -> Response:
    """Apply an action to the previewed rows that are still dead."""
    page.accept_only("queue", "action", "previewed")
    queue, action, change = _read_action(page)
    result = change(ids=id_list.unpack_texts(page.param("previewed") or "", MAX_CHANGED_ROWS), by=page.by)
    summary = f"{pluralize(result.count, 'row')} {RESULT_PHRASES[action]}."
    return page.redirect("/rows", " ".join([summary, *skip_notices(result)]), queue=queue)


def _read_action(page: PageContext) -> tuple[str, str, Callable[..., RowsResult]]:
    """Return the subscription's name, the action, and the function that takes it."""
    queue, database = _subscription(page)
    methods = {"replay": page.views.queues.replay, "purge": page.views.queues.purge}
    if (action := page.param("action") or "") not in methods:
        raise HTTPException(400, "There is no such action. Reload the page, and try again.")
    return queue, action, partial(methods[action], queue, database=database)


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
