"""What a preview says about the jobs that it will change: their causes, and how many may be half done."""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from rowlock.model.admin.job_filter import JobFilter
from rowlock.store.admin import half_done
from rowlock.store.admin.causes import Cause, causes_of, causes_to_list, sum_causes
from rowlock.store.admin.explain import HIDDEN
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import filter_params


class CauseList(NamedTuple):
    """The most frequent causes, each with the address of its own preview, and the number of jobs with other causes."""

    rows: list[tuple[Cause, str | None]]
    others: int


def previewed_causes(page: PageContext, previewed: Mapping[str, list[int]], filter: JobFilter) -> CauseList:
    """Return the causes of the previewed jobs, as this user may see them."""
    by_schema = page.scope.each(lambda name: page.scope.databases[name].run(causes_of, previewed[name]), previewed)
    causes = sum_causes(cause for each in by_schema.values() for cause in each)

    def row(cause: Cause) -> tuple[Cause, str | None]:
        only = cause.filter
        is_selectable = len(causes) > 1
        if not page.access.payloads:  # this user can't filter by message, so the rest must be enough
            del only["message"]
            is_selectable &= sum(only.items() <= other.filter.items() for other in causes) == 1
            cause = replace(cause, message=cause.message and HIDDEN)
        query = {"action": page.param("action"), "to": page.param("to"), **filter_params(filter | only)}
        address = page.url("/change", database=None, id=tuple(page.params("id")), **query)
        return cause, address if is_selectable else None

    listed, others = causes_to_list(causes)
    return CauseList(list(map(row, listed)), others)


def half_done_warning(page: PageContext, previewed: Mapping[str, list[int]]) -> str | None:
    """Return the warning for a replay of these jobs, or None if none of them may be half done."""
    found = page.scope.each(lambda name: page.scope.databases[name].run(half_done.among, previewed[name]), previewed)
    count = sum(map(len, found.values()))
    return half_done.warning(count) if count else None
