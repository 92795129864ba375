"""The progress that a handler reports."""

from dataclasses import dataclass
from datetime import datetime

from rowlock.errors import ArgumentError
from rowlock.model.helpers.validation import MAX_ID, check_int, short_repr
from rowlock.model.messages.error_text import clean_summary


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a job's last attempt: `done` of `total`, and a note."""

    done: int
    total: int | None = None
    note: str | None = None
    """The status text from `ctx.progress`, or None."""
    updated_at: datetime | None = None
    """When the progress was stored, in UTC."""

    def __str__(self) -> str:
        total = "" if self.total is None else f" of {self.total}"
        return f"{self.done}{total}" if self.note is None else f"{self.done}{total}: {self.note}"


def checked_progress(done: int, total: int | None, note: str | None) -> Progress:
    """Validate a progress report, and sanitize its note. Raises `ArgumentError`."""
    done = check_int(done, what="ctx.progress: `done`", low=0, high=MAX_ID, error_class=ArgumentError)
    if total is not None:
        total = check_int(total, what="ctx.progress: `total`", low=0, high=MAX_ID, error_class=ArgumentError)
    if note is not None and not isinstance(note, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f"ctx.progress: `note` must be a str, not {short_repr(note)}.")
    return Progress(done, total, None if note is None else clean_summary(note))
