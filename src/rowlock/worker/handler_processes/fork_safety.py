"""What an import leaves behind, and a fork can't simply share: connections, threads, files and random generators.

These functions read /proc, so they need Linux.
"""

from __future__ import annotations

import gc
import os
import socket
import stat
import sys
import threading
import weakref
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, QueuePool

from rowlock.model.helpers.lazy_objects import has_type

SQLITE_HEADER = b"SQLite format 3\0"
HARMLESS_THREADS = ("sentry_sdk.", "tqdm.")
"""Sentry's SDK starts its threads again when a fork needs them. That of tqdm only redraws a slow progress bar."""
ALLOCATOR_THREAD = "jemalloc_bg_thd"
"""Importing PyArrow starts this thread, and pandas imports that. Its memory allocator works without it in a fork."""
PF_EXITING = 0x4
"""The kernel's flag for a thread that has ended, but is still listed."""


def close_idle_connections() -> None:
    """Empty the pools of the program's sync SQLAlchemy engines. Their next use opens new connections."""
    gc.collect()  # returns the connections of forgotten sessions
    for each in gc.get_objects():
        # The other pools hold databases in memory, which would be lost.
        if has_type(each, Engine) and isinstance(each.pool, QueuePool) and not each.dialect.is_async:
            each.dispose()


def open_connections() -> dict[int, str]:
    """Return the address of each connected stream and the path of each SQLite file, by file descriptor.

    Two processes on one connection get each other's answers, and a fork doesn't inherit SQLite's locks.
    """
    output = {os.fstat(number).st_ino for number in (1, 2)}  # under systemd, these are sockets
    connections: dict[int, str] = {}
    for number, status in _descriptors():
        with suppress(OSError):  # a socket isn't connected, or a file is only for writing
            if stat.S_ISREG(status.st_mode) and os.pread(number, len(SQLITE_HEADER), 0) == SQLITE_HEADER:
                connections[number] = str(_path_of(number).readlink())
            elif stat.S_ISSOCK(status.st_mode) and status.st_ino not in output and (peer := _peer_of(number)):
                connections[number] = peer
    return connections


def lost_threads(before_fork: Iterable[threading.Thread]) -> list[str]:
    """Return the names of the threads that this fork lacks. Those that `os.register_at_fork` restarts don't count."""
    restarted = {_code_of(each) for each in threading.enumerate()}
    return [
        each.name
        for each in before_fork
        if (code := _code_of(each)) not in restarted and not code.startswith(HARMLESS_THREADS)
    ]


def native_threads() -> list[str]:
    """Describe the threads that compiled libraries have started.

    Call this after a fork, in the parent. OpenBLAS has ended its threads by then. OpenMP hasn't, and a fork would wait
    for them forever.
    """
    of_python = {each.native_id for each in threading.enumerate()}
    threads: list[str] = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread has just ended
            name, _, fields = (task / "stat").read_text(errors="replace").partition("(")[2].rpartition(")")
            has_ended = int(fields.split()[6]) & PF_EXITING
            if int(task.name) not in of_python and name != ALLOCATOR_THREAD and not has_ended:
                threads.append(f"{name} (of a compiled library, such as OpenMP)")
    return threads


def stop_sharing() -> None:
    """Give this fork its own random numbers and read positions, and leave temporary directories to the worker."""
    if numpy_random := sys.modules.get("numpy.random"):  # Python reseeds its own `random` at each fork
        numpy_random.seed()
    for number, status in _descriptors():
        if stat.S_ISREG(status.st_mode):
            _reopen_if_read_only(number)
    finalizers: Any = weakref.finalize
    for finalizer in list(finalizers._registry):  # noqa: SLF001 - there is no public list
        finalizer.atexit = False


def _descriptors() -> list[tuple[int, os.stat_result]]:
    """Return the open file descriptors, except for the standard streams."""
    descriptors: list[tuple[int, os.stat_result]] = []
    for path in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # the listing's own descriptor is closed by now
            if (number := int(path.name)) > 2:
                descriptors.append((number, os.fstat(number)))
    return descriptors


def _path_of(number: int) -> Path:
    return Path(f"/proc/self/fd/{number}")


def _peer_of(number: int) -> str | None:
    """Return the other end of a stream. None for datagrams, which processes can share, as those of syslog."""
    was_blocking = os.get_blocking(number)
    with socket.socket(fileno=os.dup(number)) as copy:
        os.set_blocking(number, was_blocking)  # after `socket.setdefaulttimeout`, the copy has changed that
        if copy.type != socket.SOCK_STREAM:
            return None
        match copy.getpeername():
            case (host, port, *_):
                return f"{host}:{port}"
            case path:
                return os.fsdecode(path) or "a pair of sockets, such as an event loop's"


def _code_of(thread: threading.Thread) -> str:
    """Return the full name of a thread's function or class. Unlike the thread's name, it has no serial number."""
    code = getattr(thread, "_target", None) or type(thread)
    return f"{getattr(code, '__module__', '')}.{getattr(code, '__qualname__', '')}"


def _reopen_if_read_only(number: int) -> None:
    import fcntl  # Windows doesn't have it

    with suppress(OSError):  # the process has given up its right to open the file
        flags = fcntl.fcntl(number, fcntl.F_GETFL)
        if flags & os.O_ACCMODE == os.O_RDONLY:
            with _path_of(number).open("rb", buffering=0) as own:
                own.seek(os.lseek(number, 0, os.SEEK_CUR))
                os.dup2(own.fileno(), number, inheritable=os.get_inheritable(number))
