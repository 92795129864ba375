"""Run at most one crash suspect at a time in each process.

A suspect is a record whose previous attempt died with its process, and may have caused the crash. Running suspects
separately stops the culprit from using up the others' attempts.
"""

from __future__ import annotations

from collections.abc import Container


class CrashIsolation:
    """A worker's single slot for a crash suspect. It is held from the claim until the settlement."""

    def __init__(self) -> None:
        self._reserved = False
        self._token: str | None = None
        self._held: Container[str | None] = ()

    def reserve(self) -> bool:
        """Reserve the slot for one claim. Return False if it is taken."""
        if self._reserved or self._token in self._held:
            return False
        self._reserved = True
        return True

    def assign(self, token: str | None, held: Container[str | None]) -> None:
        """Assign the reserved slot to the crash suspect with this token, for as long as the token is in `held`."""
        self._reserved = False
        self._token, self._held = token, held
