"""The pages of batches."""

from __future__ import annotations

from starlette.responses import Response

from rowlock.features.batches import sql as batch_store
from rowlock.features.batches.problems import problems
from rowlock.store.sql_context import in_snapshot
from rowlock.web.page import PageContext
from rowlock.web.pages.jobs import job_rows
from rowlock.web.pages.parameters import PAGE, whole_number


def batches(page: PageContext) -> Response:
    """List the batches, the newest first."""
    found = page.db.run(batch_store.newest, whole_number(page.param("after")), PAGE + 1)
    stuck = page.db.run(lambda conn, db: list(problems(conn, db)))
    return page.render(
        "batches.html", problems=stuck, batches=found[:PAGE], next=found[PAGE - 1].id if len(found) > PAGE else None
    )


def batch(page: PageContext) -> Response:
    """Show one batch, with its counts and its newest members."""
    found = page.db.run(in_snapshot(batch_store.get), int(page.path["id"]))
    members = page.views.jobs.list(batch=found.id, limit=PAGE, database=page.database)
    return page.render("batch.html", batch=found, rows=job_rows(page, [(page.db.name, each) for each in members.items]))
