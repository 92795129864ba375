"""The page of queues, and its form."""

from __future__ import annotations

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_queue
from rowlock.admin.queues import QueueInfo
from rowlock.admin.schemas.sums import sum_workers
from rowlock.admin.schemas.survey import survey_all
from rowlock.features.queue_tables.feature import QueueTablesFeature
from rowlock.model.admin.problems import MAX_WAIT
from rowlock.model.attempts.settlement import State
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.workers import WorkerInfo, live_slots
from rowlock.web.page import FAILED, PageContext
from rowlock.web.pages.causes import causes
from rowlock.web.pages.confirmation import ask, confirmed_schemas, left_out, where
from rowlock.web.pages.truncation import cut_queues


def queues(page: PageContext) -> Response:
    """List the queues, or show the one with the name in the URL."""
    name = page.raw_param("name")
    states = (State.PENDING, State.RUNNING, *FAILED)
    found, _ = survey_all(page.scope, page.views.app, states, failures=False, keep=name or MAX_ROWS)
    if name:
        found = [row for row in found if row[0].name == name] or [(QueueInfo(checked_queue(name), None, None, ()), [])]
    held = causes(page, lambda conn, db: QueueTablesFeature().problems(conn, db, page.views.app, MAX_WAIT))
    shown = cut_queues(found)
    slots = live_slots(live_workers(page))
    return page.render(
        "queues.html", queues=shown, is_cut=len(shown) < len(found), name=name, slots=slots, problems=held
    )


def live_workers(page: PageContext) -> list[WorkerInfo]:
    """Return the live workers. Each of them serves its main schema, so one schema of each database is enough."""
    readable = [db for name, db in page.scope.databases.items() if name not in page.scope.failed]
    first = {db.declared_name: db.name for db in reversed(readable)}
    found = page.scope.each(lambda name: page.views.workers.list(database=name), first.values())
    return [each for each in sum_workers(found) if each.is_alive]


def change_queue(page: PageContext) -> Response:
    """Pause or resume a queue."""
    name = checked_queue(page.raw_param("name") or "")
    pausing = page.param("action") == "pause"
    if not pausing and page.param("action") != "resume":
        raise HTTPException(400, "There is no such action. Reload the page, and try again.")
    if (schemas := confirmed_schemas(page)) is None:
        verb = "Pause" if pausing else "Resume"
        return ask(page, "/queues", f"{verb} queue {name}", verb, "name", "action")
    change = page.views.queues.pause if pausing else page.views.queues.resume
    done = where(
        page, page.scope.each(lambda schema: change(name, by=page.by, detached=True, database=schema), schemas)
    )
    message = f"is paused{done}. Running jobs will finish" if pausing else f"was resumed{done}"
    return page.redirect("/queues", f"Queue {name} {message}.{left_out(page.scope.failed)}")
