"""The pages of batches."""

from starlette.responses import Response

from rowlock.features.batches import sql as batch_store
from rowlock.features.batches.operations import purpose_of
from rowlock.features.batches.problems import batch_problems
from rowlock.store.sql_context import in_snapshot
from rowlock.web.page import PageContext
from rowlock.web.pages.jobs import job_rows
from rowlock.web.pages.parameters import PAGE_SIZE, parse_whole_number


def batches(page: PageContext) -> Response:
    """List the batches, the newest first."""
    statuses = page.db.run(batch_store.newest, parse_whole_number(page.param("after")), PAGE_SIZE + 1)
    stuck = page.db.run(lambda conn, db: list(batch_problems(conn, db)))
    return page.render(
        "batches.html",
        problems=stuck,
        purpose_of=purpose_of,
        batches=statuses[:PAGE_SIZE],
        next=statuses[PAGE_SIZE - 1].id if len(statuses) > PAGE_SIZE else None,
    )


def batch(page: PageContext) -> Response:
    """Show one batch, with its counts and its newest members."""
    batch_status = page.db.run(in_snapshot(batch_store.get), int(page.path["id"]))
    members = page.views.jobs.list(batch=batch_status.id, limit=PAGE_SIZE, database=page.database)
    return page.render(
        "batch.html",
        batch=batch_status,
        purpose=purpose_of(batch_status),
        rows=job_rows(page, [(page.db.name, each) for each in members.items]),
    )
