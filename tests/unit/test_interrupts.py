"""A driver's own timeout is no cancellation of the caller (K2)."""

import asyncio
from contextlib import suppress

import pytest

from rowlock.store.driver.interrupts import cancellable


async def times_out() -> None:
    async with asyncio.timeout(0):
        await asyncio.Event().wait()


async def test_a_drivers_own_timeout_stays_a_timeout() -> None:  # contract: K2
    with pytest.raises(TimeoutError):
        await cancellable(times_out())


async def test_a_driver_can_poll_with_timeouts() -> None:  # contract: K2
    async def polls() -> str:
        with suppress(TimeoutError):
            await times_out()
        return "answer"

    assert await cancellable(polls()) == "answer"
