"""Decide which crash suspects a process may claim, given those that it runs. `model/suspects.py` has the terms."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TYPE_CHECKING

from rowlock.model.suspects import Admit, Suspicion

if TYPE_CHECKING:
    from rowlock.store.types import Claimed


class CrashIsolation:
    """A shared-exclusive lock for a worker's crash suspects. They hold it from the claim until the settlement."""

    def __init__(self) -> None:
        self._claims: list[Admit] = []
        """The reservations of the claims in flight."""
        self._running: list[tuple[Claimed, Container[str]]] = []

    def reserve(self) -> Admit:
        """Return the suspects that one claim may take. Call `assign` when that claim has ended."""
        self._running = [(record, held) for record, held in self._running if record.token in held]
        running = {record.suspect for record, _ in self._running}
        if running:
            admit = Admit.NONE if Suspicion.ISOLATED in running else Admit.SHARED
        else:
            admit = Admit.NONE if self._claims else Admit.ONE
        if admit is not Admit.NONE:
            self._claims.append(admit)
        return admit

    def assign(self, reserved: Admit, records: Iterable[Claimed], held: Container[str]) -> None:
        """Pass a reservation to the suspects among the claimed records, for as long as their tokens are in `held`."""
        if reserved is not Admit.NONE:
            self._claims.remove(reserved)
            self._running += [(record, held) for record in records if record.suspect]
