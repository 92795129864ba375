"""Read the driver's error and its number from an exception.

The supervisor logs with these functions, so this module must not import SQLAlchemy.
"""

from typing import Any


def driver_error(error: BaseException) -> Any:
    """Return the driver's own error inside SQLAlchemy's wrapping."""
    return getattr(error, "orig", None) or error


def error_number(error: BaseException) -> int | str | None:
    """Return the number that the server or its driver gives an error: an SQLSTATE on PostgreSQL."""
    original = driver_error(error)
    args: tuple[object, ...] = getattr(original, "args", ())
    if args and isinstance(args[0], int):
        return args[0]
    return (
        getattr(original, "sqlstate", None)
        or getattr(original, "pgcode", None)
        or getattr(original, "sqlite_errorname", None)
    )
