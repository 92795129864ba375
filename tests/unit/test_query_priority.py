"""The order in which a worker's queries get its connections."""

import asyncio

from rowlock.store.connections.query_priority import PrioritySemaphore, QueryPriority


async def ask(semaphore: PrioritySemaphore, *priorities: QueryPriority) -> list[asyncio.Task[None]]:
    tasks = [asyncio.create_task(semaphore.acquire(priority)) for priority in priorities]
    await asyncio.sleep(0)
    return tasks


async def test_each_priority_leaves_a_connection_to_those_before_it() -> None:  # contract: C8
    semaphore = PrioritySemaphore(4)
    for priority in (QueryPriority.BLOCKED, QueryPriority.UPKEEP, QueryPriority.CLAIM, QueryPriority.URGENT):
        first, second = await ask(semaphore, priority, priority)
        assert first.done()
        assert second.cancel()


async def test_settlements_go_first_and_the_rest_by_arrival() -> None:  # contract: C8
    semaphore = PrioritySemaphore(4)
    await ask(semaphore, *[QueryPriority.CLAIM] * 3)
    upkeep, claim, settle = await ask(semaphore, QueryPriority.UPKEEP, QueryPriority.CLAIM, QueryPriority.SETTLE)
    for expected in (settle, upkeep, claim):
        assert not expected.done()
        semaphore.release(QueryPriority.CLAIM)
        await asyncio.sleep(0)
        assert expected.done()


async def test_a_cancelled_query_passes_its_permit_on() -> None:  # contract: C8
    semaphore = PrioritySemaphore(1)
    _, cancelled, last = await ask(semaphore, *[QueryPriority.CLAIM] * 3)
    semaphore.release(QueryPriority.CLAIM)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert last.done()
