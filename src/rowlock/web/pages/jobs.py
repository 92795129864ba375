"""The list of jobs, with its search and filters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from starlette.responses import Response

from rowlock.admin.filters import checked_after, checked_filter
from rowlock.model.settlement import Phase, State
from rowlock.store.admin import records
from rowlock.store.admin.records import Filter, JobRecord
from rowlock.store.admin.scan import count_matches, scan
from rowlock.store.admin.text_search import id_of
from rowlock.store.db import database_now
from rowlock.web.page import PageContext
from rowlock.web.pages.actions import actions_for
from rowlock.web.pages.parameters import PAGE, job_filter, whole_number
from rowlock.web.redaction import visible_record
from rowlock.web.words import number, short_arguments

SEARCH_S = 2.0
"""The time limit of a text search, and of "Keep searching". The tab counts get an additional 50% of it."""
FILTER_S = 0.02
"""The time limit of other filters, whose pages refresh themselves."""


class JobRow(NamedTuple):
    """A row of the job list, redacted according to the user's permissions."""

    record: JobRecord
    state: State | Phase
    arguments: str


def job_rows(page: PageContext, found: Sequence[JobRecord]) -> list[JobRow]:
    """Return the rows that `job_table.html` shows."""
    now = page.db.run(database_now)
    payloads = page.db.run(records.payload_prefixes, [each.id for each in found]) if page.access.payloads else {}
    return [
        JobRow(
            visible_record(page.access, each), records.phase_of(each, now), short_arguments(payloads.get(each.id, b""))
        )
        for each in found
    ]


def jobs(page: PageContext) -> Response:
    """List jobs. The filters are in the URL, so that a link shows the same to others."""
    filter, after = job_filter(page), checked_after(whole_number(page.param("after")))
    wanted = checked_filter(**filter)
    live = not (wanted.search or page.param("deep"))
    timeout_s = FILTER_S if live else SEARCH_S
    found = page.db.run(scan, wanted, limit=PAGE, after=after, timeout_s=timeout_s)
    rows = job_rows(page, found.items)
    # Also look the search term up as a job id, because the scan may stop before it reaches that job.
    id = id_of(filter.get("search") or "")
    return page.render(
        "jobs.html",
        rows=rows,
        next=found.next,
        searched_to=found.searched_to,
        with_id=[] if id is None else job_rows(page, page.db.run(records.listed, [id])),
        counts=_tab_counts(page, wanted, rows, timeout_s / 2, all_listed=after is None and found.next is None),
        filter={name: value for name, value in filter.items() if name != "search_payloads"},
        live=live,
        actions=actions_for(wanted.state, is_due=wanted.phase is Phase.DUE),
        names=sorted({job.name for job in page.views.app.declared_jobs.values()}),
    )


def _tab_counts(
    page: PageContext, wanted: Filter, rows: list[JobRow], timeout_s: float, *, all_listed: bool
) -> dict[str, str]:
    """Return the number of matches for each tab that can have any. A lower bound ends with "+"."""
    if replace(wanted, state=None, phase=None, queue=None) == Filter():
        return _queue_counts(page, wanted.queue)
    listed = Counter[str](row.state for row in rows)
    if all_listed and wanted.state is None:
        return {state: number(count) for state, count in listed.items()}
    counts: dict[str, str] = {}
    for state, matches in page.db.run(count_matches, wanted, timeout_s).items():
        count = max(matches.jobs, listed[state])
        if not matches.complete and not (all_listed and state == (wanted.phase or wanted.state)):
            counts[state] = f"{number(count)}+"
        elif count:
            counts[state] = number(count)
    return counts


def _queue_counts(page: PageContext, queue: str | None) -> dict[str, str]:
    """Return the tabs' counts for one queue, or for all."""
    by_queue = tuple(State) if queue else (State.PENDING,)
    counts = [
        each for each in page.views.jobs.counts(states=by_queue, database=page.database) if queue in {None, each.queue}
    ]
    totals: dict[str, tuple[int, bool]] = {state: page.total(state) for state in State if state not in by_queue}
    totals |= {each.state: (each.count, each.estimated) for each in counts if each.state is not State.PENDING}
    totals |= {phase: (sum(getattr(each, phase) for each in counts), False) for phase in Phase}
    return {state: number(count, estimated) for state, (count, estimated) in totals.items() if count}
