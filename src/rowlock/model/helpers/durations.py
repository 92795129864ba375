"""Parse and format durations and times."""

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache

type Duration = timedelta | float | str
"""A timedelta, a number of seconds, or a string such as "250ms", "5m" or "1h30m"."""

MILLISECOND = timedelta(milliseconds=1)

MAX_DELAY = timedelta(days=3653)
"""The longest delay that a user can ask for anywhere: ten years, leap days included."""

_NAMES_BY_SECONDS = {
    0.001: "ms msec msecs millisecond milliseconds",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3_600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w wk wks week weeks",
    31_536_000: "y yr yrs year years",
}
_UNITS = {name: seconds for seconds, names in _NAMES_BY_SECONDS.items() for name in names.split()}
_NUMBER = r"\d{1,12}(?:\.\d{1,6})?"
_PART = rf"({_NUMBER})\s*([A-Za-z]+)\s*"
_ISO_UNITS = ("y", "w", "d", "h", "min", "s")
_ISO = "P{}{}{}(?:T{}{}{})?".format(*(f"(?:({_NUMBER}){unit[0]})?" for unit in _ISO_UNITS))
"""ISO 8601 without months, which have no fixed length."""
SPANS = "a number and a unit (ms, s, min, h, d, w or y), such as 30s, 12h or 1h30m. For months, count the days"


def parse_duration(text: str) -> timedelta | None:
    """Return the duration that `90`, `250ms`, `1.5s`, `1h30m`, `30min`, `2 weeks` or `PT15M` stands for; else None."""
    parts = _parts(text)
    if not parts or any(unit not in _UNITS for _, unit in parts):
        return None
    try:
        return timedelta(seconds=sum(float(number) * _UNITS[unit] for number, unit in parts))
    except OverflowError:
        return None


def may_mean_months(text: str) -> bool:
    """Return whether a duration's text has an `m` without hours or seconds beside it, as "120m" and "1y6m" do."""
    units = {unit for _, unit in _parts(text)}
    return "m" in units and all(_UNITS.get(unit, 0) >= _UNITS["d"] for unit in units - {"m"})


def _parts(text: str) -> list[tuple[str, str]]:
    """Return the numbers and units in a duration's text, or nothing if it has another form."""
    text = text.strip()
    if lacks_unit(text):
        return [(text, "s")]
    if iso := re.fullmatch(_ISO, text, re.ASCII | re.IGNORECASE):
        return [(number, unit) for number, unit in zip(iso.groups(), _ISO_UNITS, strict=True) if number]
    if not re.fullmatch(f"{_PART}(?:(?:, )?{_PART})*", text, re.ASCII):
        return []
    # A capital M stays unknown, because many programs read it as months.
    return [(number, unit if unit == "M" else unit.lower()) for number, unit in re.findall(_PART, text)]


def lacks_unit(text: str) -> bool:
    """Return whether a duration's text is a bare number, which `parse_duration` reads as seconds."""
    return re.fullmatch(_NUMBER, text.strip(), re.ASCII) is not None


def format_duration(span: timedelta) -> str:
    """Return a duration as messages show it: below a second in ms, else in seconds or days."""
    if span == timedelta(0):
        return "0"
    if span % timedelta(days=1) == timedelta(0):
        return f"{span.days:,} d"
    if abs(span) < timedelta(seconds=1):
        return f"{span / MILLISECOND:g} ms"
    seconds = span.total_seconds()
    return f"{int(seconds) if seconds.is_integer() else seconds:,} s"


def spell_out(span: timedelta) -> str:
    """Return a duration in whole words, such as "1 hour 30 minutes"."""
    minutes, seconds = divmod(span.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    parts = {"day": span.days, "hour": hours, "minute": minutes, "second": seconds + span.microseconds / 1e6}
    words = [f"{number:,g} {unit}{'' if number == 1 else 's'}" for unit, number in parts.items() if number]
    return " ".join(words) or "0 seconds"


def humanize(span: timedelta) -> str:
    """Format a duration approximately: `3 d`, `5 h`, `12 min`, `4.2 s`, `250 ms`."""
    seconds = max(span.total_seconds(), 0)
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    return f"{round(seconds, 1):g} s" if seconds < 10 else f"{seconds:.0f} s"


def in_utc(when: datetime) -> str:
    """Return a time as messages and commands show it, to the second."""
    return f"{when.astimezone(UTC):%Y-%m-%d %H:%M:%S}Z"


def from_ms(milliseconds: int) -> timedelta:
    """Return a stored number as a duration of 0 to `MAX_DELAY`. A damaged row could overflow `timedelta`."""
    return timedelta(milliseconds=max(0, min(milliseconds, whole_ms(MAX_DELAY))))


@lru_cache(maxsize=128)  # dividing timedeltas is slow, and each prepared call converts its job's timeout
def whole_ms(span: timedelta) -> int:
    """Return a duration in whole milliseconds, rounded up, so that a delay never ends too early."""
    return -(-span // MILLISECOND)
