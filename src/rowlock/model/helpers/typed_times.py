"""Parse a time that a person has typed, in a command or a form."""

import re
from datetime import UTC, datetime, tzinfo

from rowlock.errors import ArgumentError
from rowlock.model.helpers.validation import short_repr

# `fromisoformat` alone accepts too much. It reads 09.30 as 09:00:00.3, and 2027-01-31+01:00 as one o'clock.
_TIME = re.compile(
    r"""(?P<date>\d{4}-?(\d\d-?\d\d|W\d\d(-?\d)?))
    (
        (T|_|\s+)
        (?P<clock>\d\d?:\d\d(:\d\d([.,]\d+)?)? | \d\d(\d\d(\d\d([.,]\d+)?)?)?)
        \s*(?P<offset>[+-]\d\d(:?[0-5]\d){0,2})?
    )?
    (?(offset)|\s*(?P<utc>Z|UTC|GMT)?)""",
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)


def parse_time(text: str, *, what: str, default_zone: tzinfo | None) -> datetime:
    """Return an ISO 8601 date or time in UTC. It may also end in "UTC". Raises `ArgumentError`.

    A time without an offset is in `default_zone`. If that is None, it is refused. `what` is the message prefix.
    """
    refused = f"{what} {short_repr(text)}"
    parts = _TIME.fullmatch(text.strip())
    if parts is None:
        raise ArgumentError(
            f"{refused} isn't a time. Begin with the year, put a colon before the minutes, and write a zone as UTC or "
            "as an offset: 2027-01-31T09:30Z or 2027-01-31T09:30+01:00."
        )
    clock = re.sub(r"^(\d:)", r"0\1", parts["clock"] or "00")
    offset = "Z" if parts["utc"] else parts["offset"] or ""
    try:
        time = datetime.fromisoformat(f"{parts['date'].upper()}T{clock}{offset}")
        if zone := time.tzinfo or default_zone:
            return time.replace(tzinfo=zone).astimezone(UTC)
    except ValueError, OverflowError:
        raise ArgumentError(f"{refused} isn't a time, because one of its numbers is out of range.") from None
    raise ArgumentError(f"{refused} has no zone. Pass a time with a zone, such as 2027-01-31T09:00Z.")
