"""Describe a cron expression in English."""

from collections.abc import Sequence
from itertools import product

from rowlock.features.schedules.cron_parser import FIELDS, LAST, Field, Parsed

MAX_TIMES = 6
"""The maximum number of times of day that are listed one by one."""
_MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY = FIELDS
_ORDINALS = {1: "first", 2: "second", 3: "third", 4: "fourth", 5: "fifth", LAST: "last"}


def describe_cron(parsed: Parsed, zone: str) -> str:
    """Return an English description of parsed cron fields and their time zone."""
    minutes, hours, days, months, weekdays = (sorted(values) for values in parsed.fields)
    parts = [_times(minutes, hours), _days(days, weekdays, parsed)]
    if len(months) < _MONTH.size:
        parts.append(f"in {_listed(months, _MONTH)}")
    return f"{' '.join(filter(None, parts))} ({zone})"


def _times(minutes: list[int], hours: list[int]) -> str:
    if len(minutes) * len(hours) <= MAX_TIMES:
        return f"at {_joined([f'{hour:02}:{minute:02}' for hour, minute in product(hours, minutes)])}"
    all_hours = len(hours) == _HOUR.size
    if minutes == [0] and (step := _step(hours, _HOUR)):
        return "every hour" if step == 1 else f"every {step} hours"
    if step := _step(minutes, _MINUTE):
        within = "every minute" if step == 1 else f"every {step} minutes"
    else:
        within = f"at minute{'' if len(minutes) == 1 else 's'} {_listed(minutes, _MINUTE)}"
        if all_hours:
            return f"{within} of every hour"
    return within if all_hours else f"{within} of the hour{'' if len(hours) == 1 else 's'} {_listed(hours, _HOUR)}"


def _step(values: list[int], field: Field) -> int | None:
    """Return the distance between the values if they are spread evenly over the whole field."""
    step = values[1] if len(values) > 1 else 0
    return step if step and field.size % step == 0 and values == list(range(0, field.size, step)) else None


def _days(days: Sequence[int], weekdays: Sequence[int], parsed: Parsed) -> str:
    numbered = [f"day{'' if len(days) == 1 else 's'} {_listed(days, _DAY)}"] if days else []
    of_month = f"on {_joined([*numbered, 'the last day'] if parsed.last_day else numbered)} of the month"
    nth = [f"the {_ORDINALS[n]} {_WEEKDAY.words[day]} of the month" for day, n in sorted(parsed.nth_weekdays)]
    of_week = f"on {_joined([_listed(weekdays, _WEEKDAY), *nth] if weekdays else nth)}"
    if len(days) == _DAY.size:
        return "" if len(weekdays) == _WEEKDAY.size else of_week
    if len(weekdays) == _WEEKDAY.size:
        return of_month
    return f"{of_month} and also {of_week} (one of the two is enough)"


def _listed(values: Sequence[int], field: Field) -> str:
    """Return the values as an English list. Write three or more consecutive values as "a to b"."""
    runs: list[list[int]] = []
    for value in values:
        if runs and value == runs[-1][-1] + 1:
            runs[-1].append(value)
        else:
            runs.append([value])
    words: list[str] = []
    for run in runs:
        names = [field.words[value - field.low] if field.words else str(value) for value in run]
        words += [f"{names[0]} to {names[-1]}"] if len(run) > 2 else names
    return _joined(words)


def _joined(words: Sequence[str]) -> str:
    return "".join(words) if len(words) <= 1 else f"{', '.join(words[:-1])} and {words[-1]}"
