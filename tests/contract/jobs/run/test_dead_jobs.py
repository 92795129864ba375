"""However a job becomes dead or blocked, there is one ERROR line and one event. Crashes: tests/kill."""

import asyncio
import logging
from collections.abc import Callable

import pytest

from rowlock import App, Dead, Retry
from support.databases import Database
from support.live import Live
from support.waiting import wait_until_async

WAYS = {
    "raises": ("dead", "failed", 2),
    "group": ("dead", "failed", 2),
    "not retried": ("dead", "failed", 1),
    "retry": ("dead", "attempts_exhausted", 2),
    "gives up": ("dead", "rejected", 1),
    "hangs": ("dead", "timed_out", 2),
    "corrupt": ("blocked", "corrupt_payload", 0),
    "unknown": ("blocked", "unknown_job", 0),
    "invalid": ("blocked", "invalid_policy", 0),
    "used up": ("dead", "attempts_exhausted", 2),
}
DAMAGE = {
    "hangs": {"timeout_ms": 20},
    "corrupt": {"payload": "{"},
    "unknown": {"job": "gone"},
    "invalid": {"timeout_ms": 3_600_001},
    "used up": {"attempt": 2},
}


@pytest.mark.sql
@pytest.mark.parametrize("transactional", [False, True])
async def test_no_job_dies_quietly(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture, transactional: bool
) -> None:
    # contract: H2, S6
    live, events = Live(app_factory, database, unknown_ms=0), []
    live.app.on("dead")(events.append)
    live.app.on("blocked")(events.append)

    @live.jobs.job(max_attempts=2, timeout="30s", retry_on=(ConnectionError,), transactional=transactional)
    async def job(way: str):
        match way:
            case "raises":
                raise ConnectionResetError
            case "group":
                raise ExceptionGroup("tasks", [ConnectionResetError()])
            case "not retried":
                raise KeyError
            case "retry":
                raise Retry from OSError("429")
            case "hangs":
                await asyncio.Event().wait()
        return Dead("card refused")

    ids = {way: job.enqueue(way).id for way in WAYS}
    for way, columns in DAMAGE.items():
        live.change(ids[way], **columns)
    async with live.worker():
        await wait_until_async(lambda: len(events) >= len(WAYS))
    lines = [line for line in caplog.records if line.levelno >= logging.ERROR]
    assert sorted(line.rowlock_job_id for line in lines) == sorted(each.id for each in events) == sorted(ids.values())
    by_way = {way: event for way, id in ids.items() for event in events if event.id == id}
    assert {way: (each.name, each.outcome, live.row(each.id).attempt) for way, each in by_way.items()} == WAYS
    assert isinstance(by_way["not retried"].error, KeyError)
    assert str(by_way["retry"].error.__cause__) == "429"
    assert any("card refused" in line.getMessage() for line in lines)
