"""The results of static checks, and the checks that apply to every kind of handler."""

from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import NamedTuple

from rowlock.store.connections.database import Database
lazy from rowlock.worker.setup.lease_length import DeclaredHandler, lease_problem


class Finding(NamedTuple):
    """A problem that `rowlock check` reports: its file, line, short code and message."""

    file: str
    """The path of the file to change."""
    line: int
    """The line in that file, counted from 1."""
    code: str
    """The kind of problem, such as "queue" or "settings"."""
    message: str
    """What is wrong, in sentences."""

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.code} {self.message}"


def not_configured(where: str, database: str, databases: Mapping[str, Database]) -> str:
    """Return the message for a handler whose database isn't configured."""
    known = f"the configured databases are {', '.join(map(repr, databases))}" if databases else "none is configured"
    return (
        f"{where} is declared on the database {database!r}, but {known}. Set its URL in the settings, or pass "
        f"App(databases={{{database!r}: url}})."
    )


def handler_problems(
    handler: DeclaredHandler, lease: timedelta | None, db: Database, *, strict: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield a code and a message if the handler's declared `lease` is too short, or its driver is missing."""
    if why := lease_problem(handler, lease, db, strict=strict):
        yield "lease", why
    if handler.transactional and handler._definition.is_async and (why := db.driver_problem(is_async=True)):
        yield "driver", f"{handler._definition.where}: {why}"
