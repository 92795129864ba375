"""The page of failure groups."""

from collections.abc import Sequence

from starlette.responses import Response

from rowlock.admin.schemas.survey import survey_all
from rowlock.model.attempts.settlement import State
from rowlock.store.admin.counts import OTHERS
from rowlock.store.admin.failures import FailureSummary
from rowlock.web.page import PageContext
from rowlock.web.pages.truncation import cut_rows
from rowlock.web.redaction import visible_failure
from rowlock.worker.feature import consumed_tables


def failures(page: PageContext) -> Response:
    """Show retrying, dead and blocked jobs, grouped by job and error, and the failed rows of queue tables."""
    queues, unredacted = survey_all(page.scope, page.views.app, counted=())
    groups = [visible_failure(page.access, each) for each in unredacted]
    ended = [each for each in groups if each.state is not State.PENDING]
    tables = [each for each, _ in queues if each.table]
    return page.render(
        "failures.html",
        retrying=_groups_to_show([each for each in groups if each.state is State.PENDING]),
        ended=_groups_to_show(ended),
        tables=[each for each in tables if each.dead or each.failing or each.unreadable],
        shared=_shared_dead_letters(page),
        badge=sum(each.count - each.compensated for each in ended) + sum(each.dead for each in tables),
    )


def _shared_dead_letters(page: PageContext) -> set[str]:
    """Return the subscriptions whose dead rows may belong to another one. Those can only be changed by id."""
    databases = page.scope.databases
    tables = [each for each in consumed_tables(page.views.app) if each.database in databases]
    return {each.queue for each in tables if each.dead_rows(databases[each.database], None).warning}


def _groups_to_show(groups: Sequence[FailureSummary]) -> tuple[list[FailureSummary], int]:
    """Return the latest and the largest groups, and the total number of jobs. `groups` must be sorted latest first."""
    named = [each for each in groups if each.job != OTHERS]
    return cut_rows(named, lambda _: 0, lambda each: each.compensated - each.count), sum(each.count for each in groups)
