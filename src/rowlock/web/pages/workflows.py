"""The page that counts unfinished workflows by step."""

from __future__ import annotations

from collections import Counter
from operator import attrgetter

from starlette.responses import Response

from rowlock.admin.schemas.sums import group_across_schemas
from rowlock.features.steps.positions import PositionCount, count_positions
from rowlock.model.attempts.steps import Compensation
from rowlock.web.page import FAILED, PageContext
from rowlock.web.pages.parameters import PAGE
from rowlock.web.pages.truncation import cut


def workflows(page: PageContext) -> Response:
    """Show where the jobs of each workflow are, and the oldest at each position."""
    found = page.scope.read(count_positions, PAGE)
    totals = Counter[str]()
    is_whole = dict[str, dict[str, bool]]()
    for database, own in found.items():
        in_schema = {each.position.job: each.in_workflow for each in own}
        listed = Counter[str]()
        for each in own:
            listed[each.position.job] += each.jobs
        totals.update(in_schema)
        is_whole[database] = {job: listed[job] == in_schema[job] for job in in_schema}
    rows: dict[str, list[tuple[PositionCount, str, bool]]] = {}
    for same in group_across_schemas(found, attrgetter("position")):
        database, oldest = min(same, key=lambda pair: pair[1].oldest_at)
        total = oldest._replace(jobs=sum(each.jobs for _, each in same))
        # A schema may have more jobs at this position, if it has left the position or the workflow out.
        others = (is_whole[name] for name in found.keys() - dict(same).keys())
        is_exact = all(own.get(oldest.position.job, len(own) <= PAGE) for own in others)
        rows.setdefault(oldest.position.job, []).append((total, database, is_exact))
    failed = {job for job in rows if any(row[0].position.state in FAILED for row in rows[job])}
    shown = cut(sorted(rows), lambda job: (job not in failed, -totals[job]), limit=PAGE)
    by_name = {job: sorted(rows[job], key=lambda row: _urgency(row[0]))[:PAGE] for job in shown}
    return page.render("workflows.html", workflows=by_name, totals=totals)


def _urgency(count: PositionCount) -> tuple[bool, bool, int, str]:
    at = count.position
    return at.state not in FAILED, at.compensation != Compensation.RUNNING, -count.jobs, at.step
