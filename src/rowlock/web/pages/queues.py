"""The page of queues, and its form."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.model.settlement import State
from rowlock.store.workers import live_slots
from rowlock.web.page import FAILED, PageContext


def queues(page: PageContext) -> Response:
    """List the queues."""
    found = page.views.queues.list(states=(State.PENDING, State.RUNNING, *FAILED), database=page.database)
    failed = sum(count.count for each in found for count in each.counts if count.state in FAILED)
    slots = live_slots(page.views.workers.list(database=page.database))
    return page.render("queues.html", queues=found, slots=slots, badge=failed)


def change_queue(page: PageContext) -> Response:
    """Pause or resume a queue."""
    name, pausing = page.raw_param("name") or "", page.param("action") == "pause"
    change = page.views.queues.pause if pausing else page.views.queues.resume
    change(name, by=page.by, database=page.database)
    message = "is paused. Running jobs will finish" if pausing else "goes on"
    return page.redirect("/queues", f"Queue {name} {message}.")
