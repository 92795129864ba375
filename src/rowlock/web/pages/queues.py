"""The page of queues, and its form."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from starlette.responses import Response

from rowlock.admin.queues import QueueInfo
from rowlock.model.settlement import State
from rowlock.web.page import FAILED, Page

LIVE = (State.PENDING, State.RUNNING, *FAILED)


@dataclass(frozen=True)
class QueueRow:
    """A queue with its job counts."""

    info: QueueInfo
    due: int
    later: int
    running: int
    failed: int
    oldest: datetime | None


def _queue_row(info: QueueInfo) -> QueueRow:
    counts = {count.state: count for count in info.counts}
    pending = counts.get(State.PENDING)
    due, later = (pending.count - pending.future, pending.future) if pending else (0, 0)
    running, *failed = (counts[state].count if state in counts else 0 for state in (State.RUNNING, *FAILED))
    return QueueRow(info, due, later, running, sum(failed), pending and pending.oldest)


def queue_rows(page: Page) -> list[QueueRow]:
    """Return the queues with their job counts."""
    rows = [_queue_row(info) for info in page.views.queues.list(states=LIVE, database=page.database)]
    page.failed = sum(row.failed for row in rows)
    return rows


def queues(page: Page) -> Response:
    """List the queues."""
    return page.draw("queues.html", queues=queue_rows(page))


def change_queue(page: Page) -> Response:
    """Pause or resume a queue."""
    name, pausing = page.asked("name") or "", page.asked("action") == "pause"
    change = page.views.queues.pause if pausing else page.views.queues.resume
    change(name, by=page.by, database=page.database)
    said = "is paused. Running jobs will finish" if pausing else "goes on"
    return page.back("/queues", f"Queue {name} {said}.")
