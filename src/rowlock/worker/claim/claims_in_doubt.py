"""Find the records of claims whose response was lost, and requeue them without counting an attempt.

If a claim times out or loses its connection, it may have committed anyway. Its records are then claimed, but no handler
runs them. Waiting for their leases to expire would delay them, and use up an attempt, perhaps the only one. So each
claim has a ticket, by which a task on the worker's loop finds its records again.

The response and a search can both bring a record, and only the first may act on it. While the response can still come,
the search only renews the leases, except in a shutdown. One empty search proves nothing, because the commit may still
be on its way.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from sqlalchemy.exc import DBAPIError

from rowlock.store.clock import monotonic
from rowlock.store.connections.query_priority import QueryPriority
from rowlock.store.driver.round_trip import Throttling
from rowlock.store.protocols import LeaseSource
from rowlock.store.types.claims import Claimed, ClaimTicket
from rowlock.store.types.leases import LeaseRef
from rowlock.worker.claim.slots import Slots
from rowlock.worker.monitoring.outage import DATABASE_FAILURES, ServiceHealth
from rowlock.worker.runtime.timeouts import with_timeout

PAUSE_FACTOR = 10
"""A search is followed by a pause that is this many times as long, to spare a slow server."""
MIN_PAUSE, MAX_PAUSE = 1 / 60, 1 / 12
"""The bounds of that pause, as shares of the shortest lease. Records must be found before their lease ends."""


@dataclass(slots=True)
class _Claim:
    in_doubt: bool = False
    failed_at: float = inf
    timed_out: bool = False
    seen: set[str] = field(default_factory=set[str])

    def unseen(self, records: list[Claimed]) -> list[Claimed]:
        """Return each record only once, whether the response or a search brings it first."""
        new = [each for each in records if each.token not in self.seen]
        self.seen.update(each.token for each in new)
        return new


class ClaimsInDoubt:
    """The claims of one queue that may have committed, although the worker has no response.

    One read searches for all of them. It is repeated for a lease, because the commit may still be on its way.
    """

    def __init__(self, slots: Slots, health: ServiceHealth, source: LeaseSource) -> None:
        self._slots = slots
        self._health = health
        self._source = source
        self._claims: dict[ClaimTicket, _Claim] = {}
        self._searched_at = -inf
        self.task: asyncio.Task[None] | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the worker should stay. After a timeout, an empty search may only mean that the server is slow."""
        return any(each.timed_out or each.failed_at > self._searched_at for each in self._sent().values())

    async def watch(self, ticket: ClaimTicket, sending: Awaitable[list[Claimed]]) -> list[Claimed]:
        """Return the records of a claim. Search for them if it fails, or takes a third of the lease."""
        claim = self._claims[ticket] = _Claim()
        overdue = asyncio.get_running_loop().call_later(self._source.lease_range_s[0] / 3, self._mark_in_doubt, claim)
        is_lost = False
        try:
            return claim.unseen(await sending)
        except Exception as error:
            is_refused = isinstance(error, DBAPIError) and not error.connection_invalidated
            is_lost = ticket.is_used and not is_refused
            claim.timed_out = isinstance(error, TimeoutError)
            raise
        finally:
            overdue.cancel()
            if is_lost or ticket.is_partial:
                claim.failed_at = monotonic()
                self._mark_in_doubt(claim)
            else:
                self._claims.pop(ticket, None)

    async def wait(self) -> None:
        """Wait until the worker can leave. A claim that is still in flight counts as overdue."""
        for claim in self._claims.values():
            self._mark_in_doubt(claim)
        while self.is_waiting:  # noqa: ASYNC110 - this only runs during a shutdown in doubt
            await asyncio.sleep(0.05)

    def _mark_in_doubt(self, claim: _Claim) -> None:
        claim.in_doubt = True
        if self.task is None or self.task.done():
            self.task = asyncio.Task(self._run(), name="rowlock claims in doubt")

    def _sent(self) -> dict[ClaimTicket, _Claim]:
        return {ticket: claim for ticket, claim in self._claims.items() if claim.in_doubt and ticket.is_used}

    async def _run(self) -> None:
        shortest_s, longest_s = self._source.lease_range_s
        while any(each.in_doubt for each in self._claims.values()):
            began = monotonic()
            with suppress(*DATABASE_FAILURES):  # the fetcher reports an outage
                # The search is urgent, because it also renews leases.
                await with_timeout(self._slots.db, self._search(), self._health.timeout_s, QueryPriority.URGENT)
                self._searched_at = began
            # A claim that reaches the server a lease late holds its records for one more lease.
            horizon = max(self._searched_at, began - longest_s) - longest_s
            self._claims = {ticket: each for ticket, each in self._claims.items() if each.failed_at > horizon}
            pause_s = max(MIN_PAUSE * shortest_s, PAUSE_FACTOR * (monotonic() - began))
            await asyncio.sleep(
                min(self._slots.db.round_trip.throttled_interval(Throttling.POLL, pause_s), MAX_PAUSE * shortest_s)
            )

    async def _search(self) -> None:
        db = self._slots.db
        tickets = list(self._sent())
        claimed = await db.aread(self._source.find_claimed, tickets) if tickets else []
        for ticket, records in zip(tickets, claimed, strict=True):
            if not records or (claim := self._claims.get(ticket)) is None:
                continue
            if claim.failed_at == inf and not self._slots.resources.draining:
                # The response may still come. Keep the records until it does, or until the claim times out.
                await db.arun(self._source.renew, [LeaseRef(each.id, each.token, each.lease_ms) for each in records])
                continue
            self._slots.requeue(claim.unseen(records))
            if any(each.limited == ticket.is_limited for each in records):  # the last commit has arrived
                del self._claims[ticket]
