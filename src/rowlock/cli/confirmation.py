"""Require a person's confirmation for a bulk change of jobs or rows, and report its progress."""

import sys
from collections.abc import Callable

from rowlock.cli import output
from rowlock.cli.error_exit import CommandError

PROGRESS_EVERY = 2_000
"""The number of changed jobs or rows between two progress lines."""


def require_terminal(outcome: str) -> None:
    """Raise a CommandError that names the `outcome`, unless there is a terminal on which a person can confirm it."""
    if not sys.stdin.isatty():
        raise CommandError(f"{outcome}, but there is no terminal to confirm that. Add --yes, or --dry-run.")


def progress_reporter(what: str, total: int | None) -> Callable[[int], None]:
    """Return a callback that reports a large change's progress on stderr. `what` is like "jobs replayed"."""
    reported = 0

    def report(count: int) -> None:
        nonlocal reported
        if count - reported >= PROGRESS_EVERY:
            reported = count
            output.note(f"{count:,}{'' if total is None else f' of {total:,}'} {what} so far")

    return report
