"""The rounds of the rescuer, with scripted answers of the database (L7, O4)."""

import re
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from rowlock.model.attempts.settlement import ErrorCategory, State
from rowlock.store.jobs.cancel_requests import CancelledPage
from rowlock.store.types.leases import MovedJob
from rowlock.worker.maintenance.rescuer import Rescuer
from rowlock.worker.monitoring.events import EventEmitter, Hooks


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


@pytest.mark.parametrize("requeued", [0, 1])
async def test_a_job_that_died_with_its_worker_is_not_logged_as_requeued(
    requeued: int, caplog: pytest.LogCaptureFixture
) -> None:  # contract: L7
    rescued = [MovedJob(1, "a", "default", 1, State.DEAD, ErrorCategory.ATTEMPTS_EXHAUSTED)]
    rescued += [MovedJob(2, "a", "default", 1, State.PENDING, None)] * requeued
    rescued.append(MovedJob(3, "a", "default", 1, State.PENDING, None)._replace(outcome="interrupted"))
    caplog.set_level("INFO", "rowlock")
    db = Mock(arun_if_due=AsyncMock(side_effect=[CancelledPage([], None), rescued, []]))
    db.name = "default"
    rescuer = Rescuer(db, Mock(), MagicMock(events=EventEmitter(Hooks())), shortest_lease_s=4, on_found=Mock())
    rescuer.query = lambda statement: statement

    await rescuer.work()

    assert re.findall(r"requeued (\d+)", caplog.text) == ["1"] * requeued
    assert "its worker died" in caplog.text
    assert "interrupted 1 job" in caplog.text
