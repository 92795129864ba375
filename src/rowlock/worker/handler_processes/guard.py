"""A watchdog that kills handler processes when their worker dies, even if a handler holds the GIL.

The guard process runs this file as a script. To save memory, the file imports nothing from Rowlock.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def kill_tree(pid: int) -> None:
    """Kill a process, its process group, and all its descendants."""
    with suppress(OSError):  # no file descriptor is free to read /proc
        for each in _descendants(pid):
            with suppress(OSError):
                os.kill(each, signal.SIGKILL)
    with suppress(OSError):  # the process has already exited
        os.killpg(pid, signal.SIGKILL)


def _descendants(pid: int) -> list[int]:
    """Return the PIDs of all descendants, or an empty list without /proc."""
    parents: dict[int, list[int]] = {}
    for each in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError, ValueError):
            parent = int(each.read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()[1])
            parents.setdefault(parent, []).append(int(each.parent.name))
    family = [pid]
    for each in family:
        family += parents.get(each, ())
    return family[1:]


class Guard:
    """A watchdog process that waits for the worker to exit."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - the same Python, by the same user
            [sys.executable, "-I", "-S", __file__], stdin=subprocess.PIPE, text=True, start_new_session=True
        )
        assert self._process.stdin is not None
        self._stdin = self._process.stdin
        self.socket = self._stdin.fileno()

    def has_ended(self) -> bool:
        """Return whether the guard process has exited."""
        return self._process.poll() is not None

    def watch(self, pids: Iterable[int]) -> None:
        """Send the guard the current PIDs of the handler processes."""
        with suppress(OSError):
            self._stdin.write(" ".join(map(str, pids)) + "\n")
            self._stdin.flush()

    def close(self) -> None:
        """Stop the guard without killing any handler process."""
        self.watch(())
        with suppress(OSError):
            self._process.communicate()


def _wait() -> None:
    for number in (signal.SIGTERM, signal.SIGINT):  # systemd signals every process of a service
        signal.signal(number, signal.SIG_IGN)
    last = ""
    for last in sys.stdin:  # noqa: B007 - keep the last line; EOF means the worker is gone
        pass
    for pid in last.split():
        kill_tree(int(pid))


if __name__ == "__main__":
    _wait()
