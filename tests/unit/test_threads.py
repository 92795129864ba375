"""The result of a thread call is released if its caller was cancelled."""

import asyncio

import pytest

from rowlock.worker.runtime.threads import ThreadCall, Threads


@pytest.mark.parametrize("came", ["before the cancel", "after the cancel"])
async def test_a_cancelled_call_passes_its_result_to_the_cleanup_once(came: str) -> None:
    threads = Threads(asyncio.get_running_loop(), 1)
    given_back: list[str] = []
    call = ThreadCall(threads, lambda: "a connection", unwanted=given_back.append)

    async def wait() -> str:
        return await call

    task = asyncio.create_task(wait())
    await asyncio.sleep(0)  # it waits now
    assert threads.close(5.0)  # the thread has ended, and the loop hasn't run since
    if came == "before the cancel":
        asyncio.get_running_loop().call_soon(task.cancel)  # the loop first hands over the result
    else:
        task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await asyncio.sleep(0)
    assert given_back == ["a connection"]
