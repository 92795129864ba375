"""Request parameters that several pages share."""

from __future__ import annotations

from typing import cast

from starlette.exceptions import HTTPException

from rowlock.admin.filters import JobFilter
from rowlock.web.page import PageContext

PAGE = 50
"""The maximum number of rows of a list."""
_NAMES = ("job", "queue", "key", "lock", "worker")
_FILTERS = ("state", *_NAMES, "category", "error", "older_than", "since", "batch", "waiting", "search")


def job_filter(page: PageContext) -> JobFilter:
    """Return the job filter that the request specifies. It matches only fields that the user may see."""
    values = {name: page.raw_param(name) if name in _NAMES else page.param(name) for name in _FILTERS}
    given: dict[str, object] = {name: value for name, value in values.items() if value}
    if "batch" in given:
        given["batch"] = whole_number(page.param("batch"))
    if given.get("waiting", "yes") != "yes":
        raise HTTPException(400, 'The filter "waiting" can only be "yes".')
    if "lock" in given and not page.access.payloads:
        raise HTTPException(403, f"{page.access.name} may not see locks, and so can't filter by them.")
    if "search" in given and not page.access.payloads:
        given["search_payloads"] = False
    return cast("JobFilter", given)


def whole_number(text: str | None) -> int | None:
    """Parse an optional parameter as a non-negative integer. Raises HTTPException (400) if it is invalid."""
    if text is None or (text.isascii() and text.isdigit() and len(text) < 20 and int(text) < 2**63):
        return None if text is None else int(text)
    raise HTTPException(400, f"{text[:20]!r} isn't a whole number, or is too large.")
