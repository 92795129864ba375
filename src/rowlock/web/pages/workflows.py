"""The page that counts unfinished workflows by step."""

from __future__ import annotations

from collections import Counter
from operator import attrgetter

from starlette.responses import Response

from rowlock.admin.schemas.sums import grouped
from rowlock.features.steps.positions import PositionCount, count_positions
from rowlock.model.steps import Compensation
from rowlock.web.page import FAILED, PageContext
from rowlock.web.pages.parameters import PAGE


def workflows(page: PageContext) -> Response:
    """Show where the jobs of each workflow are, and the oldest at each position."""
    found = page.scope.read(count_positions, PAGE)
    totals, cut = Counter[str](), set[tuple[str, str]]()
    for database, own in found.items():
        in_schema, listed = {each.position.job: each.in_workflow for each in own}, Counter[str]()
        for each in own:
            listed[each.position.job] += each.jobs
        totals.update(in_schema)
        cut |= {(job, database) for job in in_schema if listed[job] < in_schema[job]}
    rows: dict[str, list[tuple[PositionCount, str, bool]]] = {}
    for same in grouped(found, attrgetter("position")):
        database, oldest = min(same, key=lambda pair: pair[1].oldest_at)
        total = oldest._replace(jobs=sum(each.jobs for _, each in same))
        # A schema may have more jobs at this position, if it has left the position out.
        is_exact = not any((oldest.position.job, name) in cut for name in found.keys() - dict(same).keys())
        rows.setdefault(oldest.position.job, []).append((total, database, is_exact))
    by_name = {job: sorted(rows[job], key=lambda row: _urgency(row[0]))[:PAGE] for job in sorted(rows)}
    return page.render("workflows.html", workflows=by_name, totals=totals)


def _urgency(count: PositionCount) -> tuple[bool, bool, int, str]:
    at = count.position
    return at.state not in FAILED, at.compensation != Compensation.RUNNING, -count.jobs, at.step
