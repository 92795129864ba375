"""List the causes of the jobs that a command would change, as the options that select each."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

from rowlock.cli import output
from rowlock.cli.options import option_name

if TYPE_CHECKING:
    from rowlock.store.admin.causes import Cause


def note_causes(causes: Sequence[Cause]) -> None:
    """Print the most frequent causes on stderr, or nothing if no job has failed."""
    from rowlock.store.admin.causes import causes_to_list

    listed, others = causes_to_list(causes)
    if not listed:
        return
    is_mixed = len(causes) > 1
    output.note("Their last errors differ. To select only one, add its options:" if is_mixed else "Their last error:")
    differing = {name for each in causes for name, _ in each.filter.items() - causes[0].filter.items()}
    for cause in listed:
        output.note(f"{cause.count:>9,}  {_options(cause, differing)}")
    if others:
        output.note(f"{others:>9,}  with other errors")


def _options(cause: Cause, differing: set[str]) -> str:
    """Return the options that describe a cause, and those that tell it from the others, such as its long location."""
    names = {"error_class" if cause.error_class else "category", *differing}
    if cause.message:
        names.add("message")
    values = {name: str(value) for name, value in cause.filter.items() if name in names}
    return " ".join(f"{option_name(name)}={shlex.quote(value)}" for name, value in values.items())
