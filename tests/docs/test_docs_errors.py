"""docs/reference/errors.md has every error that there is, and no other."""

import re
from pathlib import Path

from rowlock import errors

PAGE = Path(__file__).parents[2] / "docs" / "reference/errors.md"


def test_the_page_on_errors_is_complete() -> None:
    # contract: Z1
    there = {name for name, value in vars(errors).items() if _is_error(value)}
    rows = [line.split("|")[1] for line in PAGE.read_text().splitlines() if line.startswith("| `")]
    told = {name for row in rows for name in re.findall(r"`(\w+)`", row)}
    assert told == there - {"RowlockError"} | {"Stopped"}


def _is_error(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, errors.RowlockError)
