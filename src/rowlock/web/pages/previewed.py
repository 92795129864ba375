"""The causes of the jobs that a preview will change."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rowlock.model.admin.job_filter import JobFilter
from rowlock.store.admin.causes import Cause, causes_to_list
from rowlock.store.admin.explain import HIDDEN
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import filter_params


class CauseList(NamedTuple):
    """The most frequent causes, each with the address of its own preview, and the number of jobs with other causes."""

    rows: list[tuple[Cause, str | None]]
    others: int


def previewed_causes(page: PageContext, causes: Sequence[Cause], filter: JobFilter) -> CauseList:
    """Return the causes of the previewed jobs, as this user may see them."""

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
