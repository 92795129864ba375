"""Lets a process run one suspect at a time.

A suspect is a record whose last attempt never ended, because its process died, and perhaps died of this very record. If
suspects ran together, the one to blame would take the others with it again.
"""

from __future__ import annotations

from collections.abc import Container


class CrashIsolation:
    """The one place for a suspect in a worker. A claim reserves it, and it stays taken until the record is settled."""

    def __init__(self) -> None:
        self._reserved = False
        self._token: str | None = None
        self._held: Container[str | None] = ()

    def reserve(self) -> bool:
        """Reserve the place for a claim, until `assign`. Return False if a suspect has it."""
        if self._reserved or self._token in self._held:
            return False
        self._reserved = True
        return True

    def assign(self, token: str | None, held: Container[str | None]) -> None:
        """End the reservation. The suspect with this token has the place as long as it is among the records in work."""
        self._reserved = False
        self._token, self._held = token, held
