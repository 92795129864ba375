"""Parse and format durations and times."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TypeAlias

Duration: TypeAlias = timedelta | float | str
"""A timedelta, a number of seconds, or a string such as "250ms", "5m" or "1h30m"."""

MILLISECOND = timedelta(milliseconds=1)

MAX_DELAY = timedelta(days=3653)
"""The longest delay that a user can ask for anywhere: ten years, leap days included."""

_UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800, "y": 31_536_000}
_NUMBER = r"\d{1,12}(?:\.\d{1,6})?"
_PART = rf"({_NUMBER})\s*(ms|[smhdwy])\s*"
SPANS = "a number and a unit (ms, s, m, h, d, w or y), such as 30s, 12h or 1h30m"


def parse_duration(text: str) -> timedelta | None:
    """Return the duration that `90`, `250ms`, `1.5s`, `1h30m`, `7d`, `2w` or `1y` stands for; else None."""
    text = text.strip()
    if lacks_unit(text):
        text += "s"
    if not re.fullmatch(f"(?:{_PART})+", text, re.ASCII):
        return None
    try:
        return timedelta(seconds=sum(float(number) * _UNITS[unit] for number, unit in re.findall(_PART, text)))
    except OverflowError:
        return None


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
