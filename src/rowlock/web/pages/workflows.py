"""The page that counts unfinished workflows by step."""

from __future__ import annotations

from operator import attrgetter

from starlette.responses import Response

from rowlock.admin.schemas.sums import grouped
from rowlock.features.steps.positions import PositionCount, count_positions
from rowlock.model.steps import Compensation
from rowlock.web.page import FAILED, PageContext
from rowlock.web.pages.parameters import PAGE


def workflows(page: PageContext) -> Response:
    """Show where the jobs of each workflow are, and the oldest at each position."""
    rows: dict[str, list[tuple[PositionCount, str]]] = {}
    for same in grouped(page.scope.read(count_positions), attrgetter("position")):
        database, oldest = min(same, key=lambda pair: pair[1].oldest_at)
        total = oldest._replace(jobs=sum(each.jobs for _, each in same))
        rows.setdefault(oldest.position.job, []).append((total, database))
    by_name = {job: sorted(rows[job], key=lambda row: _urgency(row[0])) for job in sorted(rows)}
    return page.render("workflows.html", workflows=by_name, max_rows=PAGE)


def _urgency(count: PositionCount) -> tuple[bool, bool, int, str]:
    at = count.position
    return at.state not in FAILED, at.compensation != Compensation.RUNNING, -count.jobs, at.step
