"""The ways in which sweeping a table fails, and the words for them. No text contains a row's data."""

from __future__ import annotations

from sqlalchemy.exc import DBAPIError

from rowlock.model.messages.error_text import error_class
from rowlock.store.sql_context import SqlContext


class Unsweepable(Exception):  # noqa: N818 - named after the event
    """The table can't be swept until somebody acts. The message says why, and what to do."""


class TableFailed(Exception):  # noqa: N818 - named after the event
    """The rest of the table is left to the next sweep. `__cause__` is the reason."""


class RowsFailed(Exception):  # noqa: N818 - named after the event
    """An archive or a signal's receiver has refused some of a chunk's rows. `__cause__` is the reason."""


class GuardFailed(Exception):  # noqa: N818 - named after the event
    """A user's guard raised an exception, or returned something that isn't allowed."""


class ValueChanged(Exception):  # noqa: N818 - named after the event
    """The archive would store another value than the row has. The message names the column."""


def root_of(error: BaseException) -> BaseException:
    """Return the error behind one of this module's wrappers, or the database's error behind one of Rowlock's."""
    while error.__cause__ is not None and isinstance(error, TableFailed | RowsFailed | GuardFailed):
        error = error.__cause__
    return error.__cause__ if isinstance(error.__cause__, DBAPIError) else error


def is_statement_timeout(db: SqlContext, error: BaseException) -> bool:
    """Return whether the server has cancelled a statement that took too long. The server itself is healthy then."""
    root = root_of(error)
    return isinstance(root, DBAPIError) and db.dialect.errors.code(root) in db.dialect.errors.statement_timeouts


def is_contention(db: SqlContext, error: BaseException) -> bool:
    """Return whether another transaction was in the way, so that the next sweep will probably succeed."""
    root = root_of(error)
    return isinstance(root, DBAPIError) and db.dialect.errors.is_transient(root)


def describe(db: SqlContext, error: BaseException) -> str:
    """Return the reason for a failure, to follow "because". A foreign error's message could contain row data."""
    root = root_of(error)
    if isinstance(root, Unsweepable | ValueChanged):
        return str(root)
    if is_statement_timeout(db, root):
        return "a statement timed out. Add indexes on its time column, and on the foreign keys that refer to it"
    errors = db.dialect.errors
    if isinstance(root, DBAPIError) and errors.is_missing_object(root):
        return f"a table or a column doesn't exist ({_classes(root)})"
    if isinstance(root, DBAPIError) and errors.code(root) in errors.denials:
        return (
            f"the database user lacks a right ({_classes(root)}). It needs SELECT, UPDATE and DELETE on the table, "
            "SELECT on the tables that refer to it, and SELECT, INSERT and DELETE on an archive"
        )
    return f"of {_classes(root)}"


def _classes(error: BaseException) -> str:
    original: object = getattr(error, "orig", None)
    name = error_class(error)
    return f"{name} ({error_class(original)})" if isinstance(original, BaseException) else name
