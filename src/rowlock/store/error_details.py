"""Read the details of an exception: the driver's error, its number, and the connection that has raised it.

The drivers don't name the connection, and a handler may use several, so Rowlock notes it on the error.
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


_ORIGIN = "rowlock_connection_id"


def note_origin(error: BaseException, raw: object) -> None:
    """Note that the driver's connection `raw` has raised the driver's `error`."""
    vars(error)[_ORIGIN] = id(raw)  # the connection itself would keep the error from being pickled


def origin_of(error: BaseException) -> int | None:
    """Return the `id()` of the connection that has raised a driver's error. None if Rowlock doesn't watch that one."""
    return vars(error).get(_ORIGIN)
