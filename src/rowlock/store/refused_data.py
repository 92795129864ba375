"""What is stored instead of data that the database refuses, because of its characters or its size.

Repeating such a write would never help. The messages are ASCII, which every encoding has.
"""

import msgspec

from rowlock.errors import ResultError
from rowlock.model.attempts.settlement import Settlement
from rowlock.model.messages.error_text import ERROR_CLASS_LIMIT, LOCATION_LIMIT

CAUSE = "The database's encoding lacks one of its characters, or it exceeds a limit such as max_allowed_packet."
"""The end of each message."""


def result_error() -> ResultError:
    """Return the error of a job whose result, or whose arguments for `ctx.continue_as_new`, the database refuses."""
    return ResultError(f"The database refused the value that the handler ended with. {CAUSE}")


def without_texts(settlement: Settlement) -> Settlement:
    """Return the same outcome, with a fixed message in place of its error's texts."""
    return msgspec.structs.replace(
        settlement,
        summary=f"The database refused the text of this error. {CAUSE}",
        text=None,
        error_class=_as_ascii(settlement.error_class, ERROR_CLASS_LIMIT),
        location=_as_ascii(settlement.location, LOCATION_LIMIT),
    )


def _as_ascii(text: str | None, limit: int) -> str | None:
    return text and text.encode("ascii", "backslashreplace").decode()[:limit]
