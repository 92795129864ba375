"""Decide which crash suspects a process may claim, given those that it runs. See `model/attempts/suspects.py`."""

import asyncio
from collections.abc import Container, Iterable
from contextlib import suppress

from rowlock.model.attempts.suspects import SuspectPolicy, Suspicion
from rowlock.store.types.claims import Claimed

MAX_WAIT_S = 0.5
"""The longest wait for the claims in flight. A slower claim is probably blocked."""


class CrashIsolation:
    """A shared-exclusive lock for a worker's crash suspects. They hold it from the claim until the settlement."""

    def __init__(self) -> None:
        self._claims: list[SuspectPolicy] = []
        """The reservations of the claims in flight."""
        self._running: list[tuple[Claimed, Container[str]]] = []
        self._claims_ended = asyncio.Event()
        self._line = asyncio.Lock()
        self._waiting = 0

    async def wait_and_reserve(self) -> SuspectPolicy:
        """Like `reserve`, but wait for the claims in flight. A busy queue nearly always has one."""
        self._waiting += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_WAIT_S), self._line:
                    if self._claims and not any(record.token in held for record, held in self._running):
                        self._claims_ended.clear()
                        await self._claims_ended.wait()
        finally:
            self._waiting -= 1
        return self.reserve(has_waited=True)

    def reserve(self, *, has_waited: bool = False) -> SuspectPolicy:
        """Return the suspects that one claim may take. Call `assign` when that claim has ended."""
        self._running = [(record, held) for record, held in self._running if record.token in held]
        running = {record.suspect for record, _ in self._running}
        if running:
            policy = SuspectPolicy.NONE if Suspicion.ISOLATED in running else SuspectPolicy.SHARED
        else:
            policy = SuspectPolicy.ONE if (has_waited or not self._waiting) and not self._claims else SuspectPolicy.NONE
        if policy is not SuspectPolicy.NONE:
            self._claims.append(policy)
        return policy

    def assign(self, reserved: SuspectPolicy, records: Iterable[Claimed], held: Container[str]) -> None:
        """Pass a reservation to the suspects among the claimed records, for as long as their tokens are in `held`."""
        if reserved is not SuspectPolicy.NONE:
            self._claims.remove(reserved)
            self._running += [(record, held) for record in records if record.suspect]
            if not self._claims:
                self._claims_ended.set()
