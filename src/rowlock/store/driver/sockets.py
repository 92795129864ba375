"""The socket of a driver's connection. Shutting it down is the only way to end a thread's wait for a silent server."""

import os
import socket
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from math import inf
from typing import Any

from rowlock.store.process_lock import ProcessLock

user: ContextVar[object] = ContextVar("rowlock_socket_user", default=None)
"""The attempt or the call that this thread is working for."""
current_deadline: ContextVar[list[float] | None] = ContextVar("rowlock_socket_deadline", default=None)
"""The monotonic end of the current `within` block. It is in a list, so that leaving the block can lift it."""
checked_out: dict[object, tuple[object, list[float] | None, Any]] = {}
"""The user, the deadline and the driver's connection of each entry of Rowlock's sync pools that is in use."""
WATCH_S = 0.1
_watchdog: threading.Thread | None = None
_lock = ProcessLock()


def remember(raw: Any) -> None:
    """Cache the socket of a new mysqlclient connection, because `fileno()` can't be called during a query."""
    with suppress(OSError):  # on Windows, a socket isn't a file
        raw.rowlock_socket = raw.fileno(), os.fstat(raw.fileno())


@contextmanager
def socket_of(raw: Any) -> Generator[socket.socket]:
    """Yield the socket of a driver's connection. Raises if the connection is closed."""
    if remembered := getattr(raw, "rowlock_socket", None):
        fileno, stat = remembered
        descriptor = os.dup(fileno)
        if not os.path.samestat(os.fstat(descriptor), stat):
            os.close(descriptor)
            raise ConnectionError("the connection is closed, and its descriptor was reused")
        with socket.socket(fileno=descriptor) as copy:
            yield copy
        return
    transport = getattr(raw, "_transport", None)  # asyncpg and asyncmy use an asyncio transport
    link: Any = transport.get_extra_info("socket") if transport else getattr(raw, "_sock", None) or raw
    with socket.socket(fileno=socket.dup(link.fileno())) as copy:  # os.dup takes no socket on Windows
        yield copy


def shut(raw: Any) -> None:
    """Shut down the socket of a driver's connection, from any thread. Do nothing if it is closed."""
    with suppress(Exception), socket_of(raw) as link:  # it may be closed already
        link.shutdown(socket.SHUT_RDWR)


def shut_all(of_user: object) -> None:
    """Shut down the sockets that `user` has checked out."""
    for each, _, raw in checked_out.copy().values():
        if each is of_user:
            shut(raw)


@contextmanager
def within(seconds: float) -> Generator[None]:
    """Shut down the sockets that this thread checks out in the block, if the block takes longer than `seconds`."""
    token = current_deadline.set(deadline := [time.monotonic() + seconds])
    try:
        yield
    finally:
        deadline[0] = inf
        current_deadline.reset(token)


def check_out(_dbapi_connection: Any, entry: Any, *_: object) -> None:
    """Record that this thread uses the driver's connection of a pool's entry. This is a listener of the pool."""
    global _watchdog  # noqa: PLW0603
    checked_out[entry] = user.get(), current_deadline.get(), entry.driver_connection
    if current_deadline.get() is not None:
        with _lock, suppress(RuntimeError):  # without a new thread, the attempt's timeout still ends the wait
            if _watchdog is None or not _watchdog.is_alive():  # a fork doesn't inherit threads
                _watchdog = threading.Thread(target=_watch, name="rowlock-watchdog", daemon=True)
                _watchdog.start()


def _watch() -> None:
    """Enforce the deadlines until none is left. A timer for each would cost as much as a statement."""
    global _watchdog  # noqa: PLW0603
    while True:
        time.sleep(WATCH_S)
        with _lock:
            watched = [(at, raw) for _, at, raw in checked_out.copy().values() if at and at[0] < inf]
            if not watched:
                _watchdog = None
                return
        for at, raw in watched:
            if at[0] < time.monotonic():
                shut(raw)
