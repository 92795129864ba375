"""The page of queues, and its form."""

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_queue
from rowlock.admin.queues import QueueInfo, schemas_of_queue
from rowlock.admin.schemas.sums import sum_workers
from rowlock.admin.schemas.survey import survey_all
from rowlock.features.queue_tables.feature import QueueTablesFeature
from rowlock.model.admin.problems import MAX_WAIT
from rowlock.model.attempts.settlement import State
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.workers import WorkerInfo, live_slots
from rowlock.web.page import FAILED_STATES, PageContext
from rowlock.web.pages.causes import find_causes
from rowlock.web.pages.confirmation import ask_for_schemas, confirmed_schemas, failure_notice, schemas_phrase
from rowlock.web.pages.truncation import cut_queues


def queues(page: PageContext) -> Response:
    """List the queues, or show the one with the name in the URL."""
    name = None if page.refusal else page.raw_param("name")
    states = (State.PENDING, State.RUNNING, *FAILED_STATES)
    rows, _ = survey_all(page.scope, page.views.app, states, failures=False, keep=name or MAX_ROWS)
    if name:
        rows = [row for row in rows if row[0].name == name] or [(QueueInfo(checked_queue(name), None, None, ()), [])]
    problems = find_causes(page, lambda conn, db: QueueTablesFeature().problems(conn, db, page.views.app, MAX_WAIT))
    shown = cut_queues(rows)
    slots = live_slots(live_workers(page))
    return page.render(
        "queues.html", queues=shown, is_cut=len(shown) < len(rows), name=name, slots=slots, problems=problems
    )


def live_workers(page: PageContext) -> list[WorkerInfo]:
    """Return the live workers. Each of them serves its main schema, so one schema of each database is enough."""
    readable = [db for name, db in page.scope.databases.items() if name not in page.scope.failed]
    first_schemas = {db.declared_name: db.name for db in reversed(readable)}
    by_database = page.scope.each(lambda name: page.views.workers.list(database=name), first_schemas.values())
    return [each for each in sum_workers(by_database) if each.is_alive]


def change_queue(page: PageContext) -> Response:
    """Pause or resume a queue."""
    page.accept_only("name", "action", "confirmed", "schema")
    name = checked_queue(page.raw_param("name") or "")
    is_pause = page.param("action") == "pause"
    if not is_pause and page.param("action") != "resume":
        raise HTTPException(400, "There is no such action. Reload the page, and try again.")
    if (schemas := confirmed_schemas(page)) is None:
        verb = "Pause" if is_pause else "Resume"
        offered = schemas_of_queue(page.scope.databases, page.views.app, name)
        return ask_for_schemas(page, "/queues", f"{verb} queue {name}", verb, "name", "action", offered=offered)
    change = page.views.queues.pause if is_pause else page.views.queues.resume
    in_schemas = schemas_phrase(
        page, page.scope.each(lambda schema: change(name, by=page.by, detached=True, database=schema), schemas)
    )
    message = f"is paused{in_schemas}. Running jobs will finish" if is_pause else f"was resumed{in_schemas}"
    return page.redirect("/queues", f"Queue {name} {message}.{failure_notice(page.scope.failed)}")
