"""A lock on a file that only one process of a machine can have at a time.

The system releases it when the process dies, for whatever reason.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import filelock


class FileLock:
    """A lock on the file `path`. It never waits, isn't reentrant, and forks don't inherit it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._note = Path(f"{path}.pid")  # on Windows, others can't read a locked file
        self._held: filelock.BaseFileLock | None = None

    def take(self, note: str = "") -> bool:
        """Take the lock if it is free. Others can then `read` the note. Raises OSError if the file can't be created."""
        import filelock  # not in processes that only enqueue: it installs fork and audit hooks

        lock = filelock.FileLock(self.path, thread_local=False)
        try:
            lock.acquire(blocking=False)
        except filelock.Timeout:
            return False
        self._held = lock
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
        """Return whether anybody is known to have the lock now. Any thread can ask."""
        probe = FileLock(self.path)
        try:
            return self._held is not None or (self.path.exists() and not probe.take())
        except OSError:
            return False
        finally:
            probe.give_back()

    def give_back(self) -> None:
        """Release the lock, if it is held."""
        lock, self._held = self._held, None
        if lock is not None:
            lock.release()
