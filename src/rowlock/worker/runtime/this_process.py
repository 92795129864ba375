"""This process: its unique name, as stored in `claimed_by` and shown to operators, and its memory."""

import faulthandler
import os
import secrets
import socket
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any
lazy import resource

VARIABLE = "ROWLOCK_PROCESS_ID"
_is_handler_process = False


def mark_handler_process() -> None:
    """Record that this process only runs handlers for a worker."""
    global _is_handler_process  # noqa: PLW0603 - a fact about the whole process
    _is_handler_process = True


def is_handler_process() -> bool:
    """Return whether this process only runs handlers with `executor="process"` for a worker."""
    return _is_handler_process


def name() -> str:
    """Return this process's name, `host:pid-id`. The random id separates containers with the same host and PID."""
    return name_of(os.getpid(), _id())


def name_of(pid: int, id: str) -> str:
    """Return the globally unique name of a process on this machine."""
    return f"{socket.gethostname()}:{pid}"[:100] + f"-{id}"


def pid_of(name: str) -> str:
    """Return the process id in a name."""
    return name.rpartition(":")[2].partition("-")[0]


@cache
def pid_namespace() -> str:
    """Return an identifier of this PID namespace: the boot id and the namespace's inode.

    Without /proc, this is the host name.
    """
    try:
        started = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{started} {Path('/proc/self/ns/pid').stat().st_ino}"
    except OSError:
        return socket.gethostname()[:50]


@cache
def _id() -> str:
    """Return the id that a supervisor has given this process, or else a new one."""
    return os.environ.pop(VARIABLE, None) or secrets.token_hex(4)  # subprocesses must not inherit the variable


def memory_mb() -> float:
    """Return the resident set size in MB. Without /proc, as on macOS, return its peak."""
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    except FileNotFoundError, PermissionError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak / (2**20 if sys.platform == "darwin" else 2**10)
    except OSError:  # no file descriptor is free at the moment
        return 0.0
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def flush_each_line() -> None:
    """Make `print` reach a pipe or a file at once. Otherwise it is late, and lost if the process is killed."""
    printed: Any = sys.stdout
    with suppress(AttributeError):  # the program may have replaced it
        printed.reconfigure(line_buffering=True)


def exit_after(seconds: float) -> None:
    """End the process by then, with code 1. This timer needs neither the GIL nor a writable log, and works as PID 1."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=os.open(os.devnull, os.O_WRONLY))
