"""Keep a driver from sending a cancel request when its statement is interrupted. The connection is closed instead.

PgBouncer 1.18 exits if a client goes away before its cancel request is answered. Waiting for the answer isn't enough,
because a process can end at any time. Neither driver has an option for this. psycopg2 sends no such request.

With a libpq before 17, psycopg waits for the answer without a timeout, and its compiled builds hold the GIL meanwhile.
So a silent server would freeze the whole process. `psycopg[c]` uses the system's libpq, which is often that old.
"""

import sys
from asyncio import CancelledError
from functools import cache, partial
from typing import Any


def allow(connection: Any, *, allowed: bool) -> None:
    """Turn the cancel requests of a DBAPI connection off, or on again. A repeated call changes nothing.

    They stay off if they would block. psycopg always sends one for a stream or a COPY that is left early.
    """
    raw: Any = getattr(connection, "driver_connection", connection)
    if hasattr(raw, "_cancel_current_command"):  # asyncpg's connections have slots, so only a class can replace it
        original = getattr(raw, "original_class", raw.__class__)
        raw.__class__ = original if allowed else _terminating(original)
    elif hasattr(raw, "_try_cancel"):
        raw.__dict__.pop("_try_cancel", None)
        if not allowed or would_block(connection):
            raw._try_cancel = partial(_raise_interrupt, raw._try_cancel)  # noqa: SLF001
        # Rowlock also interrupts an allowed request, if the server is silent, and reports that outage itself.
        raw._close_interrupted = partial(_close_quietly, raw.pgconn)  # noqa: SLF001


def would_block(connection: Any) -> bool:
    """Return whether a DBAPI connection's driver would block until its cancel request is answered."""
    raw = getattr(connection, "driver_connection", connection)
    if not hasattr(raw, "_try_cancel"):  # not psycopg
        return False
    import psycopg  # noqa: PLC0415

    return not psycopg.capabilities.has_cancel_safe()


def _raise_interrupt(try_cancel: Any, *args: Any, **options: Any) -> Any:
    """Raise the interrupt that psycopg is handling, so that it doesn't wait for the statement's end either."""
    if isinstance(error := sys.exception(), CancelledError | KeyboardInterrupt | SystemExit):
        raise error
    return try_cancel(*args, **options)  # a handler has left a stream or a COPY early, and still needs its connection


def _close_quietly(pgconn: Any, _error: BaseException) -> None:
    """Close the connection as psycopg would, but without its warning that the cancellation was interrupted."""
    pgconn.finish()


@cache
def _terminating(base: type) -> type:
    def terminate(raw: Any, *_waiters: object) -> None:
        if raw._config.command_timeout:  # noqa: SLF001 - asyncpg can raise that timeout only on an open connection
            raw._loop.call_soon(raw.terminate)  # noqa: SLF001
        else:
            raw.terminate()

    return type(base.__name__, (base,), {"__slots__": (), "original_class": base, "_cancel_current_command": terminate})
