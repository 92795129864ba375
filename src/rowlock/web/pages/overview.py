"""The overview page."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.admin.status import database_status
from rowlock.model.problems import Problem, ProblemKind
from rowlock.store.history import QUARTER, Period, history
from rowlock.web.chart import throughput
from rowlock.web.page import PageContext
from rowlock.web.redaction import visible_failure

QUARTERS = Period(96, QUARTER)
"""The period of the overview's chart: one day."""


def overview(page: PageContext) -> Response:
    """Show the overview: the diagnosis first, then the backlog of each queue."""
    found = page.db.run(database_status, page.views.app)
    quarters = page.db.run(history, QUARTERS)
    return page.render(
        "overview.html",
        chart=throughput(quarters),
        found=found,
        problems=[(each, _address(page, each)) for each in found.problems],
        elsewhere=_problems_elsewhere(page),
        failures=[visible_failure(page.access, each) for each in found.failures],
        queues=found.queues,
        slots=found.slots,
        oldest=min((each.pending.oldest for each in found.queues if each.pending.oldest), default=None),
        due_rows=sum(each.pending.due for each in found.queues if each.table),
        badge=found.dead + found.blocked,
    )


def _problems_elsewhere(page: PageContext) -> list[Problem] | None:
    """Return the problems that need attention in other databases, or None if they aren't known yet."""
    if len(page.views.app.databases) == 1:
        return []
    if (problems := page.views.status.problems()) is None:
        return None
    return [each for each in problems if each.needs_attention and each.database != page.db.name]


def _address(page: PageContext, problem: Problem) -> str:
    """Return the URL of the page that shows a problem's cause."""
    match problem.kind:
        case ProblemKind.NO_WORKERS:
            return page.url("/workers")
        case ProblemKind.UNSERVED_QUEUE | ProblemKind.BACKLOG if problem.table is None:
            return page.url("/jobs", state="due", queue=problem.queue)
        case (
            ProblemKind.UNKNOWN_JOB
            | ProblemKind.OVERRUN
            | ProblemKind.HELD_LOCK
            | ProblemKind.STUCK_WAIT
            | ProblemKind.SKIPPING_SCHEDULE
        ):
            return page.url(f"/jobs/{problem.job_id}")
        case ProblemKind.FAILURE_RATE | ProblemKind.RETRYING | ProblemKind.BLOCKED | ProblemKind.DEAD:
            return page.url("/failures")
        case ProblemKind.CHANGED_SCHEDULE | ProblemKind.BROKEN_SCHEDULE | ProblemKind.LATE_SCHEDULE:
            return page.url("/schedules")
        case ProblemKind.HELD_SUCCESSOR:
            return page.url(f"/jobs/{problem.job_id}" if problem.job_id else "/workers")
        case ProblemKind.PAUSED_SCHEDULE:
            return page.url("/schedules")
        case ProblemKind.FULL_LIMIT:
            return page.url("/limits")
        case ProblemKind.STUCK_BATCH:
            return page.url("/batches")
        case _:
            return page.url("/queues")
