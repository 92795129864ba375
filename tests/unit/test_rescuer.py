"""The rounds of the rescuer, with scripted answers of the database (L7, O4)."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from rowlock.store.jobs.cancel_requests import CancelledPage
from rowlock.worker.maintenance.rescuer import Rescuer


@pytest.mark.parametrize("after_outage", [False, True])
async def test_cancels_come_first_page_by_page_and_each_rescued_queue_is_woken(after_outage: bool) -> None:
    # contract: L7, O4
    rescued = [Mock(queue="a"), Mock(queue="b")]
    answers = [CancelledPage([], 7), rescued, [], CancelledPage([], None), [], []]
    db, health, woken = Mock(arun_if_due=AsyncMock(side_effect=answers)), Mock(), list[Any]()
    health.outage.is_recent = after_outage
    rescuer = Rescuer(db, health, Mock(), shortest_lease_s=4, on_found=woken.append)
    rescuer.query = lambda statement: statement

    assert [await rescuer.work(), await rescuer.work()] == [0, 1]

    calls = [call.args for call in db.arun_if_due.call_args_list]
    assert ([calls[0][1], calls[3][1]], woken) == ([0, 7], [{"a", "b"}])
    assert calls[1][0].keywords == {"crashed": not after_outage}
