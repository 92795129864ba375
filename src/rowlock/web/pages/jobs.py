"""The list of jobs."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

from starlette.responses import Response

from rowlock.admin.filters import checked_filter
from rowlock.model.settlement import Phase, State
from rowlock.store.admin.records import below_newest, list_
from rowlock.store.db import in_snapshot
from rowlock.web.page import FAILED, Page
from rowlock.web.pages.actions import ACTIONS
from rowlock.web.pages.parameters import PAGE, job_filter, whole_number
from rowlock.web.redaction import visible_record

SEARCHED = 100_000
"""How many of the newest jobs a filter scans. The filter columns have no index."""


def jobs(page: Page) -> Response:
    """List records. The filters are in the URL, so that a link shows the same to others."""
    filter, after, db = job_filter(page), whole_number(page.asked("after")), page.db
    wanted, floor = checked_filter(**filter), 0
    if filter.keys() - {"state"} and wanted.state in {None, State.SUCCEEDED} and not page.asked("all"):
        floor = db.run(below_newest, SEARCHED)
    found = db.run(in_snapshot(list_), wanted, limit=PAGE, after=after, above=floor)
    counts: dict[str, tuple[int, bool]] = dict.fromkeys((*State, *Phase), (0, False))
    for each in page.views.jobs.counts(database=page.database):
        count, estimated = counts[each.state]
        counts[each.state] = (count + each.count, estimated or each.estimated)
        for phase in Phase:
            counts[phase] = (counts[phase][0] + getattr(each, phase), False)
    page.failed = sum(counts[state][0] for state in FAILED)
    return page.draw(
        "jobs.html",
        found=replace(found, items=[visible_record(page.access, each) for each in found.items]),
        searched=SEARCHED if floor and not found.next else None,
        counts=counts,
        filter=filter,
        actions=ACTIONS.get(wanted.state or State.SUCCEEDED, ()),
        names=sorted({job.name for job in page.views.program.declared_jobs.values()}),
        now=datetime.now(UTC),
    )
