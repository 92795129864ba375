"""An unretrieved exception is logged in the test that caused it, or not at all."""

import asyncio

import pytest

from support.late_logs import silenced_afterwards


async def failed_future() -> asyncio.Future[None]:
    future = asyncio.get_running_loop().create_future()
    future.set_exception(KeyError())
    return future


def test_only_a_report_from_before_the_end_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with silenced_afterwards():
        early, late = asyncio.run(failed_future()), asyncio.run(failed_future())
        del early
        assert [record.name for record in caplog.records] == ["asyncio"]
    del late
    assert len(caplog.records) == 1
