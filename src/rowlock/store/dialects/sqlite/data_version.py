"""Detect commits by other SQLite connections."""

from __future__ import annotations

from contextlib import closing
from typing import Any


class DataVersion:
    """A connection that polls `PRAGMA data_version`. It detects commits, but not what they changed."""

    socket: int | None = None
    longest_pause_s = 0.02

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._version = self._read()

    def poll(self) -> tuple[()] | None:
        before, self._version = self._version, self._read()
        return () if self._version == before else None

    def close(self) -> None:
        self._connection.close()

    def _read(self) -> int:
        with closing(self._connection.execute("PRAGMA data_version")) as cursor:  # an open cursor keeps its snapshot
            return cursor.fetchone()[0]
