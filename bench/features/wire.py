"""Count PostgreSQL's statements on the wire. `pg_stat_statements` of version 15 misses a prepared BEGIN or COMMIT."""

from collections.abc import Callable

ENDS_OF_STATEMENTS = b"CE"
"""The types of the messages CommandComplete and ErrorResponse."""


class StatementCounter:
    """A reader of one connection's replies, which calls `count` for each statement that has ended."""

    def __init__(self, count: Callable[[], object]) -> None:
        self._count = count
        self._unread = b""
        self._has_begun = False

    def __call__(self, data: bytes) -> None:
        if not self._has_begun:
            data = data.lstrip(b"N")  # the server refuses encryption with this byte, which isn't a message
            self._has_begun = bool(data)
        unread = self._unread + data
        start = 0
        # A message is a byte for its type, and then its length, which includes those four bytes.
        while start + 5 <= len(unread):
            end = start + 1 + int.from_bytes(unread[start + 1 : start + 5])
            if end > len(unread):
                break
            if unread[start] in ENDS_OF_STATEMENTS:
                self._count()
            start = end
        self._unread = unread[start:]
