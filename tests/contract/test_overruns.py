"""A retry doesn't start while the handler that timed out still runs (R3)."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest

from rowlock import App, Context
from support.databases import Database
from support.live import Live, time_out
from support.queue_tables import FORMS, Queue, skip_missing
from support.waiting import Signals, wait_until_async


class Hanging:
    """A sync handler whose first attempt times out, and then runs until `let_go`."""

    def __init__(self, live: Live) -> None:
        self.steps: list[str] = []
        self.failures: list[BaseException] = []
        self._signal = Signals()["let go"]
        live.app.on_failure(lambda error, _ctx: self.failures.append(error))

    def run(self, ctx: Context) -> None:
        self.steps.append(f"start {ctx.attempt}")
        if len(self.steps) == 1:
            time_out()
            self._signal.wait()
            self.steps.append("end 1")

    def job(self, live: Live, **options: Any) -> Any:
        @live.jobs.job(**{"name": "hangs", "max_attempts": 3, "timeout": 60, "overrun": 0.01} | options)
        def hangs(ctx: Context) -> None:
            self.run(ctx)

        return hangs

    async def overran(self) -> None:
        await wait_until_async(lambda: self.failures)

    def let_go(self) -> None:
        self._signal.set()


@pytest.fixture
def live(app_factory: Callable[..., App], database: Database) -> Live:
    return Live(app_factory, database, workers=3, runtime={"shutdown_ms": 50})


async def test_the_retry_waits_for_the_handler_and_status_says_so(live: Live) -> None:
    # contract: R3
    hanging = Hanging(live)
    job = hanging.job(live)
    async with live.worker():
        id_ = job.enqueue().id
        await hanging.overran()
        assert not live.app.status().problems
        live.change(id_, timeout_ms=1)  # `time_out` has moved only the worker's deadline
        await wait_until_async(lambda: live.app.status().problems)
        assert [(each.kind, each.job_id) for each in live.app.status().problems] == [("overrun", id_)]
        assert (live.row(id_).state, live.row(id_).attempt) == ("running", 1)
        live.change(id_, timeout_ms=60_000)
        hanging.let_go()
        assert (await live.ended(id_)).state == "succeeded"
    assert hanging.steps == ["start 1", "end 1", "start 2"]
    assert [event.outcome for event in live.told("settled")] == ["timed_out", "succeeded"]
    assert len(hanging.failures) == 1


async def test_the_wait_ends_after_ten_timeouts(live: Live, caplog: pytest.LogCaptureFixture) -> None:
    # contract: R3
    hanging = Hanging(live)
    job = hanging.job(live, timeout=0.02)
    async with live.worker():
        id_ = job.enqueue().id
        record = await live.ended(id_)
        assert (record.state, record.attempt, record.category) == ("dead", 1, "timed_out")
        assert "still running after 10 more timeouts" in record.error_summary
        await wait_until_async(lambda: [line for line in caplog.records if line.levelno == logging.ERROR])
        live.app.jobs.replay(id_)
        await wait_until_async(lambda: len(live.told("settled")) > 1)
        assert hanging.steps == ["start 1"], "this process doesn't start the replayed job either"
        hanging.let_go()


@pytest.mark.parametrize(("by", "state"), [("cancel", "cancelled"), ("shutdown", "pending")])
async def test_a_cancel_or_a_shutdown_ends_the_wait(live: Live, by: str, state: str) -> None:
    # contract: R3, O4, M6
    hanging = Hanging(live)
    job = hanging.job(live)
    async with live.worker():
        id_ = job.enqueue().id
        await hanging.overran()
        if by == "cancel":
            live.app.jobs.cancel(id_)
            await live.ended(id_)
            hanging.let_go()
    hanging.let_go()
    assert (live.row(id_).state, live.row(id_).attempt) == (state, 1)


@pytest.mark.parametrize("batch", [False, True], ids=["row", "batch"])
@pytest.mark.parametrize("form", FORMS)
async def test_a_row_stays_claimed_until_its_handler_has_ended(
    live: Live, form: str, dialect: str, batch: bool
) -> None:
    # contract: R3
    hanging, mail = Hanging(live), Queue(live, skip_missing(form, dialect), "attempt", "run_at")

    def one(body: str, ctx: Context) -> None:
        hanging.run(ctx)

    def many(bodies: list[str], ctx: Context) -> None:
        hanging.run(ctx)

    options = {"max_attempts": 3, "dead_letter": mail.letters(), "timeout": 60, "overrun": 0.01}
    mail.subscribe(**options, **({"batch_size": 2} if batch else {}))(many if batch else one)
    mail.add("hello", attempt=1)
    async with live.worker():
        await hanging.overran()
        [other] = mail.add("other", attempt=1)
        await mail.until(lambda rows: other not in [row.id for row in rows])
        assert [event.outcome for event in live.told("settled") if event.id != other] == []
        hanging.let_go()
        await mail.until_empty()
    assert hanging.steps == ["start 1", "start 1", "end 1", "start 2"]
