"""A deploy changes a job's options while one of its calls is queued. Each option has a value that wins."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import pytest

from rowlock import App, Context, Job, JobRecord
from rowlock.declare.group import JobOptions
from support.databases import Database
from support.live import ENDED, Live, hang_until_timeout
from support.waiting import wait_until_async

HOUR = timedelta(hours=1)
FUTURE = datetime(2090, 1, 1, tzinfo=UTC)


@dataclass
class Run:
    """What became of the queued call under the new declaration."""

    live: Live
    job: Job[Any, Any]
    ctx: Context
    claimed: Any
    """The job's row during the first attempt."""
    record: JobRecord
    """The job after its last attempt."""


async def returns(live: Live, ctx: Context) -> None: ...


async def fails(live: Live, ctx: Context) -> None:
    raise ValueError


async def uses_its_transaction(live: Live, ctx: Context) -> None:
    await ctx.aconnection.exec_driver_sql("SELECT 1")


async def waits(live: Live, ctx: Context) -> None:
    """Run until the shutdown."""
    await asyncio.Event().wait()


async def ignores_its_timeout(live: Live, ctx: Context) -> None:
    with suppress(asyncio.CancelledError):
        await hang_until_timeout()
    await live.ended(ctx.id)


class Change(NamedTuple):
    old: dict[str, Any]
    new: dict[str, Any]
    read: Callable[[Run], object]
    value: object
    """What `read` must return."""
    handler: Callable[[Live, Context], Awaitable[None]] = returns


def earlier(number: int) -> int:
    """Convert a call with the earlier signature."""
    return number + 1


def state(run: Run) -> str:
    return run.record.state


def hours(start: datetime, end: datetime) -> int:
    return round((end - start) / HOUR)


OLD_VALUE_WINS = {
    "max_attempts": Change({"max_attempts": 3}, {"max_attempts": 1}, lambda run: run.record.attempt, 3, fails),
    "timeout": Change(
        {"timeout": "1h"}, {"timeout": "1m"}, lambda run: hours(run.claimed.claimed_at, run.ctx.deadline), 1
    ),
    "queue": Change({"queue": "old"}, {"queue": "new"}, lambda run: run.ctx.queue, "old"),
    "priority": Change({"priority": 5}, {"priority": 9}, lambda run: run.claimed.priority, 5),
    "lock": Change({"lock": "old"}, {"lock": "new"}, lambda run: run.claimed.lock_name, "old"),
    "ordered": Change({"lock": "a", "ordered": True}, {"lock": "a"}, lambda run: run.claimed.ordered, 1),
    "limit": Change({"limit": "old"}, {"limit": "new"}, lambda run: run.claimed.limit_name, "old"),
    "expires": Change({"expires": "1h"}, {"expires": "1ms"}, state, "succeeded"),
}
NEW_VALUE_WINS = {
    "backoff": Change(
        {"backoff": "1h"},
        {"backoff": "3h"},
        lambda run: hours(run.record.claimed_at, run.record.run_at),
        3,
        fails,
    ),
    "retry_on": Change({"retry_on": ValueError}, {"retry_on": KeyError}, lambda run: run.record.attempt, 1, fails),
    "lease": Change(
        {"lease": "1h"}, {"lease": "2h"}, lambda run: hours(run.claimed.claimed_at, run.claimed.lease_expires_at), 2
    ),
    "overrun": Change(
        {"overrun": "1h", "max_attempts": 1},
        {"overrun": "1ms", "max_attempts": 1},
        lambda run: run.record.category,
        "timed_out",
        ignores_its_timeout,
    ),
    "count_interruptions": Change({}, {"count_interruptions": True}, lambda run: run.record.attempt, 1, waits),
    "transactional": Change({}, {"transactional": True}, state, "succeeded", uses_its_transaction),
    # In a handler process, the new handler couldn't have noted its context.
    "executor": Change({"executor": "process", "soft_timeout": "1ms"}, {}, state, "succeeded"),
    "keep_result": Change(
        {"keep_result": "1h"},
        {"keep_result": "3h"},
        lambda run: hours(run.record.finished_at, run.record.result_expires_at),
        3,
    ),
    "drop_arguments": Change({}, {"drop_arguments": True}, lambda run: "7" in run.live.row(run.ctx.id).payload, False),
    "dedupe_for": Change({}, {"dedupe_for": "1h"}, lambda run: run.job.using(key="k").enqueue(7).created, False),
    "name": Change({"name": "old"}, {"name": "new", "aliases": ["old"]}, lambda run: run.ctx.job, "new"),
    "accepts": Change({"signature": earlier}, {"accepts": [earlier]}, lambda run: run.ctx.arguments["order"], 8),
}
# These decide how calls are checked and stored, or when further ones are enqueued. The queued one only has to run.
STILL_RUNS = {
    "typed": Change({}, {"typed": False}, lambda run: run.ctx.arguments["order"], 7),
    "database": Change({"database": "old"}, {}, state, "succeeded"),  # another name for the same database
    "schedule": Change(
        {},
        {"schedule": HOUR, "start_at": FUTURE, "end_at": FUTURE + HOUR, "overlap": "skip"}
        | {"catch_up": "all", "catch_up_max": "1h"},
        state,
        "succeeded",
    ),
}
CHANGES = OLD_VALUE_WINS | NEW_VALUE_WINS | STILL_RUNS
USUAL = {"name": "work", "max_attempts": 2, "timeout": 60}


def test_each_option_has_a_sample() -> None:
    changed = {
        option for old, new, *_ in CHANGES.values() for option in old | new if old.get(option) != new.get(option)
    }
    assert changed == set(JobOptions.__annotations__)


def old_handler(ctx: Context, order: int = 0) -> int:
    return order


@pytest.mark.main("sqlite")
@pytest.mark.databases("sqlite", reason="S2: the worker chooses the value")
@pytest.mark.usefixtures("unhurried_cleanup")
@pytest.mark.parametrize("option", CHANGES)
async def test_a_queued_job_runs_with_the_value_that_wins(
    app_factory: Callable[..., App], database: Database, option: str
) -> None:
    # contract: S2
    change, claims = CHANGES[option], []
    live = Live(app_factory, database, runtime={"shutdown_ms": 1} if change.handler is waits else {})
    old = App(databases={change.old.get("database", "default"): database.url})
    live.app.queue("old")
    for app in old, live.app:
        app.limit("old", concurrency=1)
        app.limit("new", concurrency=1)
    live.jobs.job(**USUAL | {"name": "other", "limit": "old"})(old_handler)  # so that a worker stores the old limit
    id = old.job(**USUAL | change.old)(old_handler).using(key="k").enqueue(7).id
    old.close()

    @live.jobs.job(**USUAL | change.new)
    async def work(ctx: Context, order: int = 0) -> int:
        claims.append((ctx, live.row(id)))
        await change.handler(live, ctx)
        return order

    def is_over(job: JobRecord) -> bool:
        return job.state in ENDED or job.run_at > datetime.now(UTC) + HOUR / 2

    async with live.worker():
        await wait_until_async(lambda: claims, what=lambda: f"{live.row(id)}")
        if change.handler is not waits:
            await live.until(id, is_over)
    assert change.read(Run(live, work, *claims[0], live.app.jobs.get(id))) == change.value
