"""Parse a cron expression strictly. Each error suggests what to write instead."""

from __future__ import annotations

import re
from typing import NamedTuple

from rowlock.errors import CronError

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


_MONTHS = (
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
)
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
_ITEM = re.compile(r"(?:(?P<any>\*)|(?P<first>[0-9]+)(?:-(?P<last>[0-9]+))?)(?:/(?P<step>[0-9]+))?")


def read_fields(text: str) -> tuple[frozenset[int], ...]:
    """Return the values that each field matches, in the order of `FIELDS`. Raises `CronError`."""
    quoted = _quoted(text)
    # Every legal character is ASCII, so a string with too many characters has too many bytes.
    if len(text) > TEXT_BYTES or len(text.encode("utf-8", "surrogatepass")) > TEXT_BYTES:
        raise CronError(f"cron {quoted} has more than {TEXT_BYTES} bytes; write ranges and steps, not long lists")
    parts = [part for part in re.split(r"[ \t]+", text) if part]
    if parts and parts[0].startswith("@"):
        raise CronError(f"cron {quoted} is a macro; write {_MACROS.get(parts[0].lower(), 'five fields')} instead")
    if parts and "=" in parts[0]:
        raise CronError(
            f'cron {quoted} names a time zone; give it separately: Cron("0 9 * * *", timezone="Europe/Berlin")'
        )
    if len(parts) != len(FIELDS):
        names = ", ".join(field.name for field in FIELDS)
        raise CronError(f"cron {quoted} has {len(parts)} fields, not five; write {names}, for example 0 9 * * 1-5")
    return tuple(
        frozenset(value for item in part.split(",") for value in _Item(quoted, field, item).values())
        for field, part in zip(FIELDS, parts, strict=True)
    )


class _Item(NamedTuple):
    """One item of a field's list."""

    cron: str
    field: Field
    text: str

    def values(self) -> range:
        field, match = self.field, _ITEM.fullmatch(self.text)
        if match is None:
            raise self._misspelt()
        if match["any"]:
            first, last = field.low, field.high
        else:
            first = self._number(match["first"])
            last = first if match["last"] is None else self._number(match["last"])
        if match["step"] and not match["any"] and match["last"] is None:
            raise self._refusal("a step follows only * or a range", f"write {first}-{field.high}/{match['step']}")
        if last < first:
            rest = f"{field.low}-{last}" if last > field.low else f"{last}"
            raise self._refusal("a range goes upwards", f"write {first}-{field.high},{rest}")
        step = int(match["step"] or 1)
        if step < 1:
            raise self._refusal("a step is at least 1", "leave the step out to match every value")
        if match["step"] and step > last - first + 1:
            few = f"a range of {last - first + 1} values has no step of {match['step']}"
            raise self._refusal(few, f"write {first} alone if you mean that, or a smaller step")
        return range(first, last + 1, step)

    def _number(self, digits: str) -> int:
        field, value = self.field, int(digits)
        if field.low <= value <= field.high:
            return value
        instead = f"write a number in {field.low}..{field.high}"
        if field.name == "day of week" and value == 7:
            first = self.text.partition("-")[0]
            rest = "" if first == "7" or "/" in self.text else "6," if first == "6" else f"{first}-6,"
            instead = f"Sunday is 0: write {rest}0"
        raise self._refusal(f"{digits} is outside {field.low}..{field.high}", instead)

    def _misspelt(self) -> CronError:
        if not self.text:
            return self._refusal("a list needs a value between its commas", "remove the extra comma")
        if "?" in self.text:
            return self._refusal("? isn't allowed", "write *")
        for word in re.findall(r"[A-Za-z]{3,}", self.text):
            for number, name in enumerate(self.field.words, self.field.low):
                if name.lower().startswith(word.lower()[:3]):
                    return self._refusal("names aren't allowed", f"write {number} for {word}")
        if re.fullmatch(r"[0-9]*[LlWw#][0-9]*|[Ll][Ww]", self.text):
            return self._refusal(
                "L, W and # aren't allowed",
                "write the possible days, such as 28-31, and let the handler check ctx.run_at",
            )
        if self.text.count("/") > 1:
            return self._refusal("a range has only one step", _SYNTAX)
        return self._refusal("a field can't have this form", _SYNTAX)

    def _refusal(self, rule: str, instead: str) -> CronError:
        return CronError(f"cron {self.cron}: the {self.field.name} is {_quoted(self.text)}, and {rule}; {instead}")


def _quoted(text: str) -> str:
    return ascii(text) if len(text) <= 80 else f"{text[:76]!a}… ({len(text)} characters)"
