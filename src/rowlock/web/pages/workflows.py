"""The page that counts unfinished workflows by step."""

from collections import Counter
from operator import attrgetter

from starlette.responses import Response

from rowlock.admin.schemas.sums import group_across_schemas
from rowlock.features.steps.positions import PositionCount, count_positions
from rowlock.model.attempts.steps import Compensation
from rowlock.web.page import FAILED_STATES, PageContext
from rowlock.web.pages.parameters import PAGE_SIZE
from rowlock.web.pages.truncation import cut_rows


def workflows(page: PageContext) -> Response:
    """Show where the jobs of each workflow are, and the oldest at each position."""
    by_schema = page.scope.read(count_positions, PAGE_SIZE)
    totals = Counter[str]()
    is_fully_listed = dict[str, dict[str, bool]]()
    for database, counts in by_schema.items():
        in_schema = {each.position.job: each.in_workflow for each in counts}
        listed_jobs = Counter[str]()
        for each in counts:
            listed_jobs[each.position.job] += each.jobs
        totals.update(in_schema)
        is_fully_listed[database] = {job: listed_jobs[job] == in_schema[job] for job in in_schema}
    rows: dict[str, list[tuple[PositionCount, str, bool]]] = {}
    for same_position in group_across_schemas(by_schema, attrgetter("position")):
        database, oldest = min(same_position, key=lambda pair: pair[1].oldest_at)
        total = oldest._replace(jobs=sum(each.jobs for _, each in same_position))
        # The count is a lower bound if another schema's list was cut, because that may have dropped this position.
        others = (is_fully_listed[name] for name in by_schema.keys() - dict(same_position).keys())
        is_exact = all(flags.get(oldest.position.job, len(flags) <= PAGE_SIZE) for flags in others)
        rows.setdefault(oldest.position.job, []).append((total, database, is_exact))
    failed = {job for job in rows if any(row[0].position.state in FAILED_STATES for row in rows[job])}
    ordered = sorted(rows, key=lambda job: (job not in failed, job))
    shown = cut_rows(ordered, lambda job: (job not in failed, -totals[job]), limit=PAGE_SIZE)
    by_name = {job: sorted(rows[job], key=lambda row: _urgency_key(row[0]))[:PAGE_SIZE] for job in shown}
    return page.render("workflows.html", workflows=by_name, totals=totals)


def _urgency_key(count: PositionCount) -> tuple[bool, bool, int, str]:
    at = count.position
    return at.state not in FAILED_STATES, at.compensation != Compensation.RUNNING, -count.jobs, at.step
