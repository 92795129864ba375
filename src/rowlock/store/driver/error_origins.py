"""Remember which connection has raised a driver's error. The drivers don't say, and a handler may use several."""

_ORIGIN = "rowlock_connection_id"


def note(error: BaseException, raw: object) -> None:
    """Note that the driver's connection `raw` has raised the driver's `error`."""
    vars(error)[_ORIGIN] = id(raw)  # the connection itself would keep the error from being pickled


def connection_id(error: BaseException) -> int | None:
    """Return the `id()` of the connection that has raised a driver's error. None if Rowlock doesn't watch that one."""
    return vars(error).get(_ORIGIN)
