"""Read strings that aren't valid UTF-8. SQLite stores any bytes as text, and also a BLOB in a text column.

An invalid value must fail only its own job, not the whole query that reads it.
"""

from __future__ import annotations


def shown(value: bytes) -> str:
    """Return a stored text, with bytes that aren't UTF-8 escaped."""
    return value.decode("utf-8", "backslashreplace")
