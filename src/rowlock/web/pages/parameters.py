"""Request parameters that several pages share."""

from __future__ import annotations

from typing import cast

from starlette.exceptions import HTTPException

from rowlock.admin.filters import JobFilter
from rowlock.web.page import Page

PAGE = 50
"""The maximum number of rows of a list."""
FILTERS = ("state", "job", "queue", "category", "error", "key", "older_than")


def job_filter(page: Page) -> JobFilter:
    """Return the job filter that the request specifies."""
    given = {name: value for name in FILTERS if (value := page.asked(name))}
    return cast("JobFilter", given)


def whole_number(text: str | None) -> int | None:
    """Parse an optional parameter as a whole number, or answer 400."""
    if text is None or (text.isascii() and text.isdigit()):
        return None if text is None else int(text)
    raise HTTPException(400, f"{text[:20]!r} isn't a whole number.")
