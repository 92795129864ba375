"""An exclusive file lock between the processes of one machine.

The operating system releases it when its process exits or crashes.
"""

import os
from contextlib import ExitStack, suppress
from pathlib import Path
lazy import fcntl

_held: set[FileLock] = set()


def try_lock(descriptor: int) -> bool:
    """Lock an open file until it is closed. Return False if somebody else has the lock. Raises OSError."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except ImportError:  # Windows
        from filelock import lock_descriptor  # noqa: PLC0415

        return lock_descriptor(descriptor, blocking=False)
    except BlockingIOError:
        return False
    return True


class FileLock:
    """A lock on the file `path`. It never waits, isn't reentrant, and forks don't inherit it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._note = Path(f"{path}.pid")  # a separate file, because Windows blocks reads of a locked file
        self._descriptor: int | None = None

    def take(self, note: str = "") -> bool:
        """Try to take the lock, and store `note` for other processes to read. Raises OSError on a file error."""
        with ExitStack() as undo:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o666)
            undo.callback(os.close, descriptor)
            if not try_lock(descriptor):
                return False
            undo.pop_all()
        self._descriptor = descriptor
        _held.add(self)
        if note:
            with suppress(OSError):
                self._note.write_text(note, "utf-8")
        return True

    def read(self) -> str:
        """Return the holder's note, or an empty string."""
        with suppress(OSError):
            return self._note.read_text("utf-8", "replace")
        return ""

    def is_taken(self) -> bool:
        """Return whether any process holds the lock, or False if that can't be checked. Thread-safe."""
        probe = FileLock(self.path)
        try:
            return self._descriptor is not None or (self.path.exists() and not probe.take())
        except OSError:
            return False
        finally:
            probe.release()

    def release(self) -> None:
        """Release the lock, if it is held."""
        _held.discard(self)
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)


def _close_in_fork() -> None:
    """Close the inherited files. Otherwise the fork would keep their locks after its parent has died."""
    for lock in tuple(_held):
        lock.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_fork)
