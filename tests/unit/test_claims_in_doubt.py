"""Each job of a claim in doubt either starts or is requeued, once. The database is scripted (C9)."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy.exc import OperationalError

from rowlock.store.jobs.leases import JobLeases
from rowlock.store.types.claims import ClaimScope, ClaimTicket
from rowlock.store.types.leases import LeaseRef
from rowlock.store.types.versions import VersionSet
from rowlock.worker.claim.claims_in_doubt import ClaimsInDoubt
from rowlock.worker.runtime.timeouts import end_all
from support.scripted import ScriptedDatabase
from support.waiting import wait_until_async

BROKEN = OperationalError("COMMIT", {}, ConnectionError(), connection_invalidated=True)
REFUSED = OperationalError("COMMIT", {}, ValueError())


class Claims:
    """The claims of a queue. `committed` has the jobs that a search finds for each."""

    def __init__(self) -> None:
        self.committed: dict[ClaimTicket, list[Any]] = {}
        self.requeued: list[Any] = []
        self.db = ScriptedDatabase(find_claimed=self._find, renew=lambda _: None)
        self.slots = Mock(db=self.db, requeue=self.requeued.extend, resources=Mock(draining=False))
        source: Any = JobLeases(ClaimScope("default", VersionSet({("a", "f" * 64): 600_000}), "tester:1"))
        self.in_doubt = ClaimsInDoubt(self.slots, Mock(timeout_s=600), source)

    def _find(self, tickets: Sequence[ClaimTicket]) -> list[list[Any]]:
        return [list(self.committed[each]) for each in tickets]

    def ticket(self, *records: Any, **flags: bool) -> ClaimTicket:
        ticket = ClaimTicket()
        vars(ticket).update({"is_used": True} | flags)
        self.committed[ticket] = list(records)
        return ticket

    async def fail(self, ticket: ClaimTicket, error: Exception) -> None:
        with pytest.raises(type(error)):
            await self.in_doubt.watch(ticket, AsyncMock(side_effect=error)())

    async def searched(self) -> None:
        """Wait until another search has ended, or until no claim is in doubt."""
        before = len(self.db.called("find_claimed"))
        await wait_until_async(lambda: self.is_done or len(self.db.called("find_claimed")) > before + 1)

    @property
    def is_done(self) -> bool:
        return self.in_doubt.task is None or self.in_doubt.task.done()


@asynccontextmanager
async def open_claims(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Claims]:
    monkeypatch.setattr("rowlock.worker.claim.claims_in_doubt.MAX_PAUSE", 1e-6)
    claims = Claims()
    try:
        yield claims
    finally:
        await end_all(filter(None, [claims.in_doubt.task]))


def job(id: int, *, limited: bool = False) -> Any:
    return Mock(id=id, token=f"token-{id}", lease_ms=600_000 * id, limited=limited)


@pytest.mark.parametrize("draining", [False, True])
async def test_a_late_answer_starts_only_the_jobs_that_were_not_requeued(
    monkeypatch: pytest.MonkeyPatch, draining: bool
) -> None:  # contract: C9
    async with open_claims(monkeypatch) as claims:
        claims.slots.resources.draining = draining
        found, unseen, answer = [job(1), job(2)], job(3), asyncio.Future[Any]()
        watching = asyncio.create_task(claims.in_doubt.watch(claims.ticket(*found), answer))
        waiting = asyncio.create_task(claims.in_doubt.wait())  # this makes the claim overdue
        await wait_until_async(lambda: claims.requeued or claims.db.called("renew"))

        answer.set_result([*found, unseen])

        assert (await watching, claims.requeued) == (([unseen], found) if draining else ([*found, unseen], []))
        leases = [LeaseRef(1, "token-1", 600_000), LeaseRef(2, "token-2", 1_200_000)]
        assert claims.db.called("renew")[:1] == ([] if draining else [(leases,)])
        await end_all([waiting])


async def test_only_claims_that_may_have_committed_are_searched_for(monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C9
    async with open_claims(monkeypatch) as claims:
        late, broken, refused, unsent, answered = (job(id) for id in range(1, 6))
        await claims.fail(timed_out := claims.ticket(), TimeoutError())
        await claims.fail(claims.ticket(broken), BROKEN)
        await claims.fail(claims.ticket(refused), REFUSED)
        await claims.fail(claims.ticket(unsent, is_used=False), BROKEN)
        assert await claims.in_doubt.watch(claims.ticket(answered), AsyncMock(return_value=[answered])()) == [answered]

        await claims.searched()
        assert (claims.requeued, claims.in_doubt.is_waiting) == ([broken], True)

        claims.committed[timed_out].append(late)
        await wait_until_async(lambda: claims.is_done)
        assert (claims.requeued, claims.in_doubt.is_waiting) == ([broken, late], False)


@pytest.mark.parametrize("is_partial", [False, True])
async def test_the_search_goes_on_until_the_second_commit_of_a_claim_arrives(
    monkeypatch: pytest.MonkeyPatch, is_partial: bool
) -> None:  # contract: C9
    async with open_claims(monkeypatch) as claims:
        first, second = job(1, limited=True), job(2)
        ticket = claims.ticket(first, is_partial=is_partial)
        if is_partial:
            assert await claims.in_doubt.watch(ticket, AsyncMock(return_value=[first])()) == [first]
        else:
            await claims.fail(ticket, TimeoutError())
        await claims.searched()

        claims.committed[ticket].append(second)
        await wait_until_async(lambda: claims.is_done)

        assert claims.requeued == ([second] if is_partial else [first, second])
