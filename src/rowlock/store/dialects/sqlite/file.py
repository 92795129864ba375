"""An SQLite file: diagnose why it can't be opened, enable WAL mode, detect others' commits, and read its text."""

import os
import sqlite3
import stat
from contextlib import closing
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from sqlalchemy.engine import URL

READ_ONLY = (("mode", "ro"), ("immutable", "1"))


def path_of(url: URL) -> str:
    """Return the file path of a URL or `file:` URI. Return an empty string for an in-memory database."""
    path = (url.database or "").removeprefix("file:").partition("?")[0]
    return "" if path == ":memory:" or url.query.get("mode") == "memory" else path


def unusable(url: URL, error: str) -> str | None:
    """Return what the user should check if the file is permanently unusable, otherwise None.

    The directory is needed as well: the write-ahead log is beside the file.
    """
    if not (path := path_of(url)):
        return None
    file = Path(path)
    folder = file.absolute().parent
    if error == "SQLITE_NOTADB":
        return f"the path, because {file} isn't a SQLite database"
    if any(url.query.get(name) == value for name, value in READ_ONLY) and file.exists():
        return f"its URL, which opens {file} read-only"
    try:
        is_folder = stat.S_ISDIR(folder.stat().st_mode)  # `is_dir` hides a PermissionError
    except PermissionError:
        return f"the permissions of the directories above {folder}, which this user can't enter"
    except OSError:
        is_folder = False
    if not is_folder:
        return None  # may be temporary, such as a volume that isn't mounted yet
    if not os.access(folder, os.W_OK | os.X_OK):
        return f"the permissions of the directory {folder}, which this user can't write to"
    if file.exists() and not os.access(file, os.R_OK | os.W_OK):
        return f"the permissions of the file {file}, which this user can't write to"
    return None


def cannot_open_hint(url: URL) -> str:
    """Return what to do about a file that can't be opened now, but perhaps later."""
    file = Path(path_of(url))
    if not file.absolute().parent.is_dir():
        return f"Its directory doesn't exist: create or mount {file.absolute().parent}"
    if file.is_dir():
        return "Its path is a directory. Use the path of a file."
    if not file.exists():
        return "Its file doesn't exist. Check the path, or run `rowlock migrate` to create it."
    return "Check its path and its disk."


def write_ahead(cursor: Any, wait_ms: int) -> object:
    """Turn on write-ahead logging if the file can have it, and return its journal mode.

    Retry on SQLITE_BUSY. This pragma ignores the busy timeout, and several processes may open a new file together.
    """
    until = monotonic() + wait_ms / 1_000
    while True:
        try:
            return cursor.execute("PRAGMA journal_mode = WAL").fetchone()[0]
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or monotonic() > until:
                raise
            sleep(0.01)


class DataVersion:
    """A connection that polls `PRAGMA data_version`. It detects commits, but not what they changed."""

    socket: int | None = None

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


def escaped_text(value: bytes) -> str:
    """Return a stored text, with bytes that aren't UTF-8 escaped.

    SQLite stores any bytes as text. An invalid value must fail only its own job, not the whole query that reads it.
    """
    return value.decode("utf-8", "backslashreplace")
