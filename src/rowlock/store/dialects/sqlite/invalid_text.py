"""Read strings that aren't valid UTF-8. SQLite stores any bytes as text, and also a BLOB in a text column.

Such a value may fail its own record, but not a statement that reads others, too.
"""

from __future__ import annotations


def shown(value: bytes) -> str:
    """Return a stored text, with bytes that aren't UTF-8 escaped."""
    return value.decode("utf-8", "backslashreplace")
