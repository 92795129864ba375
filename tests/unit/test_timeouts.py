"""A task is cancelled again if a driver swallows the first cancellation (M6, K2)."""

import asyncio

from rowlock.worker.runtime import timeouts
from rowlock.worker.runtime.timeouts import end_all


# contract: M6
async def test_a_task_that_swallows_a_cancellation_is_cancelled_again(monkeypatch) -> None:
    monkeypatch.setattr(timeouts, "RETRY_S", 0.01)
    forgotten = 0

    async def forgets() -> None:
        nonlocal forgotten
        while forgotten < 2:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                forgotten += 1
        await asyncio.Event().wait()

    async def fails() -> None:
        raise ValueError

    tasks = [asyncio.ensure_future(one) for one in (forgets(), fails())]
    await asyncio.sleep(0)
    await asyncio.wait_for(end_all(tasks), 5)
    assert forgotten == 2
    assert tasks[0].cancelled()
    await end_all([])
