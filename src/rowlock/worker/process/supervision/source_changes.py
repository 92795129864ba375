"""Notices that Python files have changed, for `rowlock run --reload`."""

import os
from collections.abc import Iterator
from pathlib import Path
from time import monotonic

POLL_S = 0.5
NOT_SOURCE = frozenset({"__pycache__", "node_modules", "site-packages"})


class SourceChanges:
    """The Python files below a folder, except for those of virtual environments and hidden folders."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen = set(self._files())
        self._next_at = 0.0

    def poll(self) -> bool:
        """Return whether a file was changed, added or deleted. Files are scanned at most twice a second."""
        if monotonic() < self._next_at:
            return False
        before, self._seen = self._seen, set(self._files())
        self._next_at = monotonic() + POLL_S
        return self._seen != before

    def _files(self) -> Iterator[tuple[str, int]]:
        for folder, folders, files in os.walk(self._folder):
            folders[:] = [
                name for name in folders if name[:1] != "." and name not in NOT_SOURCE and not _is_venv(folder, name)
            ]
            for name in files:
                if name.endswith(".py"):
                    path = os.path.join(folder, name)  # noqa: PTH118 - a Path for each file takes twice as long
                    try:
                        yield path, os.stat(path).st_mtime_ns  # noqa: PTH116
                    except OSError:
                        continue  # deleted meanwhile


def _is_venv(folder: str, name: str) -> bool:
    return Path(folder, name, "pyvenv.cfg").exists()
