"""List the causes of the jobs that a command would change, with the options that select each."""

import shlex
from collections.abc import Sequence

from rowlock.cli import output
from rowlock.cli.options import option_name
lazy from rowlock.store.admin.causes import Cause, causes_to_list


def note_causes(causes: Sequence[Cause], *, by_ids: bool) -> None:
    """Print the most frequent causes on stderr, or nothing if no job has failed.

    A command that selects its jobs `by_ids` takes no filters, so its list has no options.
    """
    listed, others = causes_to_list(causes)
    if not listed:
        return
    first = causes[0].filter
    # Only these are listed as options. The command may have the others already, and it refuses a repeated one.
    differing = {name for each in causes for name, _ in each.filter.items() - first.items()}
    common = ", ".join(str(value) for name, value in first.items() if name not in differing and value != "None")
    if not differing:
        output.note(f"Their last error: {common}")
        return
    advice = "" if by_ids else ". To select only one, add its options"
    output.note(f"Their last errors differ{f' ({common})' if common else ''}{advice}:")
    for cause in listed:
        values = {name: str(value) for name, value in cause.filter.items() if name in differing}
        options = " ".join(f"{option_name(name)}={_shell_word(value)}" for name, value in values.items())
        output.note(f"{cause.count:>9,}  {', '.join(values.values()) if by_ids else options}")
    if others:
        output.note(f"{others:>9,}  with other errors")


def _shell_word(text: str) -> str:
    """Quote text for a shell. A tab and the like are printed as escapes, which a shell reads only in `$'…'`."""
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_shell_escape, text))}'"


def _shell_escape(character: str) -> str:
    if character.isprintable() and character not in "'\\":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode())  # macOS's bash lacks escapes for code points
