"""The form that changes a pending job's time or priority."""

from datetime import UTC

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.model.admin.job_filter import span_with_unit
from rowlock.model.attempts.settlement import Phase
from rowlock.model.helpers.typed_times import parse_time
from rowlock.model.jobs.enqueue_options import EARLIEST
from rowlock.store.admin.records import phase_of
from rowlock.store.sql_context import database_now
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import parse_whole_number


def form(page: PageContext) -> Response:
    """Show the form. It has its own page, because a job's page refreshes itself."""
    page.require_act()
    record = page.views.jobs.get(page.path["id"], database=page.database)
    return page.render(
        "update.html", record=record, is_waiting=phase_of(record, page.db.run(database_now)) is Phase.WAITING
    )


def update(page: PageContext) -> Response:
    """Change the values that the user has filled in."""
    page.accept_only("run_at", "delay", "priority")
    id = page.path["id"]
    run_at_text = page.param("run_at")
    delay_text = page.param("delay")
    if run_at_text is not None and delay_text is not None:
        raise HTTPException(400, "Fill in either a time or a delay, not both.")
    run_at = None if run_at_text is None else parse_time(run_at_text, what="The time", default_zone=UTC)
    if run_at is not None and run_at < EARLIEST:  # it would mean now
        raise HTTPException(400, f"The year {run_at.year} is long past. Enter all four digits of the year.")
    priority = parse_whole_number(page.param("priority"))
    page.views.jobs.update(
        id,
        run_at=run_at,
        delay=None if delay_text is None else span_with_unit(delay_text, "The delay"),
        priority=priority,
        by=page.by,
        detached=True,
        database=page.database,
    )
    return page.redirect(f"/jobs/{id}", f"Job {id} was updated.")
