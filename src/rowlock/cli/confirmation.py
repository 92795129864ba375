"""Ask before a bulk change of jobs or rows, and report its progress."""

from __future__ import annotations

import sys
from collections.abc import Callable

from rowlock.cli import output
from rowlock.cli.error_exit import CommandError

PROGRESS_EVERY = 2_000
"""The number of changed jobs or rows between two progress lines."""


def confirm_change(question: str, outcome: str, details: str | None = None) -> None:
    """Print the `details`, and ask. Without a terminal, raise a CommandError that names the `outcome`."""
    if not sys.stdin.isatty():
        raise CommandError(f"{outcome}, but there is no terminal to confirm that. Add --yes, or --dry-run.")
    if details:
        output.note(details)
    output.confirm(question)


def progress_reporter(what: str, total: int | None) -> Callable[[int], None]:
    """Return a callback that reports a large change's progress on stderr. `what` is like "jobs replayed"."""
    reported = 0

    def report(count: int) -> None:
        nonlocal reported
        if count - reported >= PROGRESS_EVERY:
            reported = count
            output.note(f"{count:,}{'' if total is None else f' of {total:,}'} {what} so far")

    return report
