"""Say in words what a filter selects, for a person who is about to change those jobs."""

from rowlock.model.admin.job_filter import FILTERS
from rowlock.model.helpers.durations import spell_out

AGES = {"since": "less than", "older_than": "more than"}
"""The filters whose value is an age, with their comparison."""


def filter_in_words(name: str, value: object) -> tuple[str, str]:
    """Return a filter's label and its value. An age is spelled out, because "1m" may have been meant as a month."""
    field = FILTERS[name]
    if name in AGES:
        return "Enqueued", f"{AGES[name]} {spell_out(field.check(value, name))} ago"
    return field.label, str(value)
