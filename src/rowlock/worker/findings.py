"""The results of static checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rowlock.store.database import Database


class Finding(NamedTuple):
    """A problem that `rowlock check` reports: its file, line, short code and message."""

    file: str
    line: int
    code: str
    message: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.code} {self.message}"


def not_configured(where: str, database: str, databases: Mapping[str, Database]) -> str:
    """Return the message for a handler whose database isn't configured."""
    there = f"configured are {', '.join(map(repr, databases))}" if databases else "none is configured"
    return (
        f"{where} is declared on the database {database!r}, but {there}; give its URL in the settings, "
        f"in App(url) or in App(databases={{{database!r}: url}})"
    )
