"""Request parameters that several pages share."""

from typing import cast

from starlette.exceptions import HTTPException

from rowlock.model.admin.job_filter import AGES, FILTERS, JobFilter, checked_values
from rowlock.model.helpers.validation import parsed_id
from rowlock.web.page import PageContext

PAGE_SIZE = 50
"""The maximum number of rows of a list."""


def job_filter(page: PageContext) -> JobFilter:
    """Return the job filter that the request specifies. It matches only fields that the user may see."""
    values: dict[str, object] = {}
    for name, field in FILTERS.items():
        keeps_spaces = field.type is str and (
            field.column is not None or name in {"step", "header", "message", "location"}
        )
        text = page.raw_param(name) if keeps_spaces else page.param(name)
        if text is None:
            continue
        if field.type is bool and text != "yes":
            raise HTTPException(400, f'The filter "{name}" can only be "yes". Check the link.')
        if field.has_arguments and not page.access.payloads:
            raise HTTPException(
                403, f"{page.access.name} may not see arguments, and so can't filter by {name}. Remove that filter."
            )
        if field.type is bool:
            values[name] = True
        else:
            values[name] = parse_whole_number(text) if field.type is int else text
    # The API's error would name an argument. The label of an age is no subject for a sentence.
    checked_values(values, lambda name: "The age" if name in AGES else FILTERS[name].label)
    if "search" in values and not page.access.payloads:
        values["search_payloads"] = False
    return cast("JobFilter", values)


def filter_params(filter: JobFilter) -> dict[str, object]:
    """Return the parameters from which `job_filter` reads this filter, for links and forms."""
    return {name: "yes" if value is True else value for name, value in filter.items() if name in FILTERS}


def parse_whole_number(text: str | None) -> int | None:
    """Parse an optional parameter as a non-negative integer. Raises HTTPException (400) if it is invalid."""
    number = None if text is None else parsed_id(text)
    if text is not None and number is None:
        raise HTTPException(400, f"{text[:20]!r} isn't a whole number, or is too large.")
    return number
