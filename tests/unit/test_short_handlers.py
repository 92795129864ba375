"""After short handlers, the next claim waits for the running ones, so that it can refill all slots."""

from typing import Any
from unittest.mock import AsyncMock

import pytest

from rowlock import JobGroup
from rowlock.worker.attempts.attempt import Attempt
from rowlock.worker.registry import JobRegistry
from support.scripted import SlotsHarness


def work() -> None: ...


@pytest.mark.parametrize(
    ("options", "command", "took_s", "waits"),
    [
        ({"transactional": True}, None, 0.009, True),
        ({"transactional": True}, None, 0.011, False),
        ({"executor": "process"}, None, 0.009, True),
        ({}, "host", 0.009, True),
        ({}, None, 0.009, False),
        ({}, None, 0.0009, True),
    ],
)
async def test_a_handler_that_exchanges_messages_counts_as_short_for_longer(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], command: str | None, took_s: float, waits: bool
) -> None:
    jobs = JobGroup()
    job = jobs.job(max_attempts=1, timeout=5, **options)(work)
    job._definition.command = command
    harness = SlotsHarness(jobs, slots=1)
    attempt = Attempt(harness.slots, harness.record(job), 0.0)
    attempt.load(JobRegistry(harness.app, harness.db, command=command).spec_of(attempt.record))
    attempt.begun = 1.0
    attempt.ended = 1.0 + took_s
    attempt.free_slot()

    monkeypatch.setattr(harness.slots, "until", until := AsyncMock())
    await harness.slots.let_short_handlers_end(1)
    assert until.called is waits
