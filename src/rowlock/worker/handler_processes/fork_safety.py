"""What an import leaves behind, and a fork can't simply share: connections, threads, files and random generators.

These functions read /proc, so they need Linux.
"""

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
lazy import fcntl  # Windows doesn't have it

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
    connections: dict[int, str] = {}
    for number, status in _descriptors():
        with suppress(OSError):  # a socket isn't connected, or a file is only for writing
            if stat.S_ISREG(status.st_mode) and os.pread(number, len(SQLITE_HEADER), 0) == SQLITE_HEADER:
                connections[number] = str(_path_of(number).readlink())
            elif stat.S_ISSOCK(status.st_mode) and (peer := _peer_of(number)):
                connections[number] = peer
    return connections


def shared_pipes() -> list[str]:
    """Describe the pipes that this fork and its parent can both read. Each would take the other's messages.

    A pipe that a library makes again in each fork, as uvloop does, doesn't count.
    """
    pipes: list[str] = []
    for number, status in _descriptors():
        with suppress(OSError):  # the parent doesn't have this descriptor
            if stat.S_ISFIFO(status.st_mode) and _is_own(number) and _mode_of(number) & os.O_ACCMODE != os.O_WRONLY:
                in_parent = Path(f"/proc/{os.getppid()}/fd/{number}").stat()
                if os.path.samestat(status, in_parent):
                    pipes.append("a pipe, such as that of a subprocess or a process pool")
    return pipes


def written_files() -> list[str]:
    """Return the paths of the files that are open for writing, unless they append.

    With one position, processes would move it for each other. With their own, they would overwrite each other.
    """
    paths: list[str] = []
    for number, status in _descriptors():
        with suppress(OSError):  # a thread has closed the file
            if stat.S_ISREG(status.st_mode) and _is_own(number) and not _can_reopen(number):
                paths.append(str(_path_of(number).readlink()))
    return paths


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
    """Give this fork its own random numbers, file positions and file locks. Leave temporary folders to the worker."""
    if numpy_random := sys.modules.get("numpy.random"):  # Python reseeds its own `random` at each fork
        numpy_random.seed()
    for number, status in _descriptors():
        if stat.S_ISREG(status.st_mode):
            _reopen(number)
    finalizers: Any = weakref.finalize
    for finalizer in list(finalizers._registry):  # noqa: SLF001 - there is no public list
        finalizer.atexit = False


def _descriptors() -> list[tuple[int, os.stat_result]]:
    """Return the open file descriptors, except for the standard streams and copies of the output."""
    output = [os.fstat(number) for number in (1, 2)]  # under systemd, these are sockets
    descriptors: list[tuple[int, os.stat_result]] = []
    for path in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # the listing's own descriptor is closed by now
            number = int(path.name)
            status = os.fstat(number)
            if number > 2 and not any(os.path.samestat(status, each) for each in output):
                descriptors.append((number, status))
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


def _is_own(number: int) -> bool:
    """Return whether the program has opened this descriptor. One from its shell, as in `9>lock`, is inheritable."""
    return not os.get_inheritable(number)


def _mode_of(number: int) -> int:
    """Return the flags that say whether a descriptor reads, writes and appends."""
    return fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)


def _can_reopen(number: int) -> bool:
    mode = _mode_of(number)
    return mode == os.O_RDONLY or bool(mode & os.O_APPEND)


def _reopen(number: int) -> None:
    """Open a file again if that is safe. Forks of one descriptor share its position, and all hold its `flock`."""
    with suppress(OSError):  # the process has given up its right to open the file
        if _can_reopen(number):
            own = os.open(_path_of(number), _mode_of(number))
            try:
                os.lseek(own, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(own, number, inheritable=os.get_inheritable(number))
            finally:
                os.close(own)
