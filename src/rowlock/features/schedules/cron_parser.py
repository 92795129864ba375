"""Parse a cron expression strictly. Each error suggests what to write instead."""

import re
from calendar import Month
from typing import NamedTuple

from rowlock.errors import ArgumentError
from rowlock.model.helpers.durations import parse_duration

TEXT_BYTES = 512


class Field(NamedTuple):
    """One of the five fields: its name, its bounds, and the words for its values."""

    name: str
    low: int
    high: int
    words: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The number of values in the field's range."""
        return self.high - self.low + 1


_MONTHS = tuple(month.name.title() for month in Month)  # `calendar.month_name` would follow the locale
_WEEKDAYS = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")
FIELDS = (
    Field("minute", 0, 59),
    Field("hour", 0, 23),
    Field("day of month", 1, 31),
    Field("month", 1, 12, _MONTHS),
    Field("day of week", 0, 6, _WEEKDAYS),
)

_MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_SYNTAX = "write *, a number, a range such as 1-5, a step such as */15 or 1-5/2, or a list such as 1,3,5"
# ASCII digits only: int() and str.isdigit() also take digits of other scripts.
_VALUE = "[0-9]+|[A-Za-z]{3,9}"
_ITEM = re.compile(rf"(?:(?P<any>\*)|(?P<first>{_VALUE})(?:-(?P<last>{_VALUE}))?)(?:/(?P<step>[0-9]+))?")
_NTH_WEEKDAY = re.compile(rf"(?P<weekday>{_VALUE})(?:#(?P<nth>[0-9]+)|#?[Ll])")
_DAY = FIELDS[2]
_WEEKDAY = FIELDS[4]
LAST = -1


class Parsed(NamedTuple):
    """A parsed cron expression."""

    fields: tuple[frozenset[int], ...]
    """The plain values that each field matches, in the order of `FIELDS`."""
    last_day: bool
    """Whether the day of month has `L`."""
    nth_weekdays: frozenset[tuple[int, int]]
    """Pairs of weekday and its number in the month: (2, 1) for `TUE#1`, and (5, LAST) for `FRIL`."""
    has_wildcard_time: bool
    """Whether the minute or the hour begins with `*`."""
    has_wildcard_day: bool
    """Whether the day of the month or of the week begins with `*`."""

    @property
    def restricts_both_days(self) -> bool:
        """Whether both day fields leave out some values. A day then has to match only one of them."""
        return all(len(self.fields[each]) < FIELDS[each].size for each in (2, 4))


def _split(text: str) -> list[str]:
    """Return the five fields of an expression or a macro. Raises `ArgumentError`."""
    quoted = _quoted(text)
    # Every legal character is ASCII, so a string with too many characters has too many bytes.
    if len(text) > TEXT_BYTES or len(text.encode("utf-8", "surrogatepass")) > TEXT_BYTES:
        raise ArgumentError(
            f"cron {quoted} has more than {TEXT_BYTES} bytes. Use ranges and steps instead of long lists."
        )
    parts = [part for part in re.split(r"[ \t]+", text) if part]
    if parts and parts[0].startswith("@"):
        if len(parts) > 1 or parts[0].lower() not in _MACROS:
            raise ArgumentError(f"cron {quoted} is an unknown macro. Use five fields, or one of {', '.join(_MACROS)}.")
        parts = _MACROS[parts[0].lower()].split()
    if parse_duration(text) is not None:
        raise ArgumentError(f"cron {quoted} is a duration. For an interval, write Every({quoted}).")
    if parts and "=" in parts[0]:
        raise ArgumentError(
            f'cron {quoted} contains a time zone. Pass it separately: Cron("0 9 * * *", timezone="Europe/Berlin").'
        )
    if len(parts) > len(FIELDS) and any(part.strip(",") != part for part in parts):
        raise ArgumentError(f"cron {quoted} has spaces inside a list. Remove the spaces around its commas.")
    if len(parts) != len(FIELDS):
        names = ", ".join(field.name for field in FIELDS)
        seconds = ' For seconds, use Every("10s").' if len(parts) > len(FIELDS) else ""
        raise ArgumentError(
            f"cron {quoted} has {len(parts)} fields, not five. The fields are {names}, for example 0 9 * * "
            f"1-5.{seconds}"
        )
    return parts


def parse(text: str) -> Parsed:
    """Parse five fields or a macro. Raises `ArgumentError`."""
    quoted = _quoted(text)
    parts = _split(text)
    fields: list[frozenset[int]] = []
    last_day = False
    nth_weekdays = set[tuple[int, int]]()
    for field, part in zip(FIELDS, parts, strict=True):
        values: set[int] = set()
        for item in (_Item(quoted, field, each) for each in part.split(",")):
            if field is _DAY and item.text in ("L", "l"):
                last_day = True
            elif field is not _WEEKDAY:
                values.update(item.values())
            elif nth := item.nth_weekday():
                nth_weekdays.add(nth)
            else:
                values.update(value % 7 for value in item.values())
        fields.append(frozenset(values))
    minute, hour, day, _, weekday = (part.startswith("*") for part in parts)
    return Parsed(tuple(fields), last_day, frozenset(nth_weekdays), minute or hour, day or weekday)


class _Item(NamedTuple):
    """One item of a field's list."""

    cron: str
    field: Field
    text: str

    def values(self) -> range:
        field = self.field
        match = _ITEM.fullmatch(self.text)
        if match is None:
            raise self._misspelt()
        if match["any"]:
            first = field.low
            last = field.high
        else:
            first = self._number(match["first"])
            last = first if match["last"] is None else self._number(match["last"])
        if match["step"] and not match["any"] and match["last"] is None:
            raise self._refusal("a step must follow * or a range", f"write {first}-{field.high}/{match['step']}")
        if field is _WEEKDAY and last == 0 < first:  # as in SAT-SUN
            last = 7
        elif field is _WEEKDAY and last < first == 7:  # as in 7-2
            first = 0
        if last < first:
            rest = f"{field.low}-{last}" if last > field.low else f"{last}"
            raise self._refusal("a range must go from low to high", f"write {first}-{field.high},{rest}")
        step = int(match["step"] or 1)
        if step < 1:
            raise self._refusal("a step must be at least 1", "leave the step out to match every value")
        if match["step"] and step > last - first + 1:
            few = f"a range of {last - first + 1} values is too short for a step of {match['step']}"
            raise self._refusal(few, f"use a smaller step, or write just {first}")
        return range(first, last + 1, step)

    def nth_weekday(self) -> tuple[int, int] | None:
        if (match := _NTH_WEEKDAY.fullmatch(self.text)) is None:
            return None
        nth = int(match["nth"] or LAST)
        if nth == 0 or nth > 5:
            raise self._refusal("a weekday occurs 1 to 5 times in a month", "write #1 to #5, or #L for the last")
        return self._number(match["weekday"]) % 7, nth

    def _number(self, text: str) -> int:
        field = self.field
        high = 7 if field is _WEEKDAY else field.high  # Sunday is both 0 and 7
        instead = f"write a number in {field.low}..{high}"
        if text.isdigit():
            if field.low <= int(text) <= high:
                return int(text)
            raise self._refusal(f"{text} is outside {field.low}..{high}", instead)
        for number, name in enumerate(field.words, field.low):
            if name.lower().startswith(text.lower()):
                return number
        names = f", or a name such as {field.words[1][:3].upper()}" if field.words else ""
        raise self._refusal(f"{text} is an unknown name", instead + names)

    def _misspelt(self) -> ArgumentError:
        if not self.text:
            return self._refusal("a list needs a value between its commas", "remove the extra comma")
        if "?" in self.text:
            return self._refusal("? isn't allowed", "write *")
        if re.fullmatch(r"([0-9]*|[Ll])[Ww]", self.text):
            return self._refusal("W isn't supported", "write the possible days, and let the handler check ctx.run_at")
        if "#" in self.text or self.text.endswith(("L", "l")):
            return self._refusal(
                "L and # can't be used like this", "write L as the day of month, or TUE#1 or FRI#L as the day of week"
            )
        if self.text.count("/") > 1:
            return self._refusal("a range can have only one step", _SYNTAX)
        return self._refusal("that isn't valid cron syntax", _SYNTAX)

    def _refusal(self, rule: str, instead: str) -> ArgumentError:
        return ArgumentError(
            f"cron {self.cron}: the {self.field.name} is {_quoted(self.text)}, but {rule}. Instead, {instead}."
        )


def _quoted(text: str) -> str:
    return ascii(text) if len(text) <= 80 else f"{text[:76]!a}… ({len(text)} characters)"
