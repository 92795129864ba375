from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup, QueueTable, StopReason
from rowlock.errors import ArgumentError, DeclarationError
from rowlock.testing import context, fault
from rowlock.worker.runtime import fault_points
from support.stops import catches_stop

app = App()


@app.job(max_attempts=5, timeout=90, name="news.publish", queue="web")
def publish(ctx: Context) -> None:
    if ctx.attempt == 1:
        raise RuntimeError


def test_a_context_for_a_direct_handler_call() -> None:
    # contract: R7, J2
    publish.handler(context(attempt=2))
    with pytest.raises(RuntimeError):
        publish.handler(context())


def test_a_context_has_defaults_of_its_own() -> None:
    # contract: R7
    before = datetime.now(UTC)
    ctx = context()
    assert (ctx.id, ctx.job, ctx.key, ctx.attempt, ctx.max_attempts) == (1, "test", None, 1, 1)
    assert (ctx.queue, dict(ctx.headers), catches_stop(ctx), ctx.stop_reason) == ("default", {}, False, None)
    assert before <= ctx.run_at <= datetime.now(UTC)
    assert ctx.deadline == ctx.run_at + timedelta(hours=1)
    assert context(attempt=7).max_attempts == 7


def test_a_context_takes_the_jobs_options() -> None:
    # contract: R7
    ctx = context(publish, attempt=2)
    assert (ctx.job, ctx.queue, ctx.max_attempts) == ("news.publish", "web", 5)
    assert ctx.deadline == ctx.run_at + timedelta(seconds=90)


def test_a_context_takes_the_subscriptions_options() -> None:
    # contract: R7, Q4
    table = sa.Table(
        "mails", sa.MetaData(), sa.Column("id", sa.Uuid, primary_key=True), sa.Column("attempt", sa.Integer)
    )
    queue, jobs = QueueTable(table, id="id", attempt="attempt"), JobGroup()

    @jobs.subscribe(queue, timeout=90, max_attempts=5, dead_letter="dead_mails")
    def send(row: dict[str, Any], ctx: Context) -> None:
        assert row == {"id": ctx.id}

    ctx = context(send, id=UUID(int=7), attempt=5)
    send.handler({"id": UUID(int=7)}, ctx)
    assert (ctx.job, ctx.queue, ctx.max_attempts) == ("mails", "mails", 5)
    assert ctx.deadline == ctx.run_at + timedelta(seconds=90)
    with pytest.raises(ArgumentError, match=r"1 to max_attempts, which is 5"):
        context(send, attempt=6, max_attempts=5)


def test_a_row_without_a_cap_may_be_at_any_attempt() -> None:
    # contract: R7, Q6
    table = sa.Table("mails", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))

    @JobGroup().subscribe(QueueTable(table, id="id"))
    def send(row: dict[str, Any]) -> None: ...

    assert context(send, attempt=1_000).attempt == 1_000


def test_a_context_has_what_is_given() -> None:
    # contract: R7
    noon = datetime(2027, 3, 1, 12, tzinfo=UTC)
    ctx = context(
        "job",
        id=9,
        key="k",
        attempt=2,
        max_attempts=3,
        deadline=noon,
        queue="q",
        run_at=noon,
        headers={"traceparent": "00"},
    )
    assert (ctx.id, ctx.job, ctx.key, ctx.attempt, ctx.max_attempts) == (9, "job", "k", 2, 3)
    assert (ctx.deadline, ctx.queue, ctx.run_at, dict(ctx.headers)) == (noon, "q", noon, {"traceparent": "00"})


def test_a_context_can_be_stopped() -> None:
    # contract: R7
    ctx = context(stop_reason=StopReason.SHUTDOWN)
    assert (catches_stop(ctx), ctx.stop_reason) == (True, StopReason.SHUTDOWN)
    assert (catches_stop(context(stopping=True)), context(stopping=True).stop_reason) == (True, None)


@pytest.mark.parametrize("attempt", [0, 6, -1])
def test_a_context_refuses_an_invalid_attempt(attempt: int) -> None:
    # contract: R7, Z1
    with pytest.raises(ArgumentError, match=r"1 to max_attempts, which is 5"):
        context(attempt=attempt, max_attempts=5)


def test_a_fault_is_raised_once() -> None:
    # contract: X1
    error = RuntimeError("injected")
    with fault("settling", error):
        fault_points.hit("claimed")
        with pytest.raises(RuntimeError) as raised:
            fault_points.hit("settling")
        assert raised.value is error
        fault_points.hit("settling")


def test_an_untriggered_fault_ends_with_its_block() -> None:
    # contract: X1
    with fault("renewer", RuntimeError()), fault("claimed", LookupError()):
        pass
    with fault("renewer", RuntimeError()):
        with fault("claimed", LookupError()):
            pass
        with pytest.raises(RuntimeError):
            fault_points.hit("renewer")
    fault_points.hit("renewer")
    fault_points.hit("claimed")


def test_an_unknown_fault_point_is_refused() -> None:
    # contract: X1, Z1
    with pytest.raises(ValueError, match="cursor-advanced"), fault("nowhere", RuntimeError()):
        pass


def test_a_job_that_needs_the_applications_defaults_asks_for_its_import(jobs: JobGroup) -> None:
    @jobs.job
    def tidy(ctx: Context) -> None: ...

    with pytest.raises(DeclarationError, match="import the application"):
        context(tidy)
    App(max_attempts=4, timeout=30, include=[jobs])
    assert context(tidy).max_attempts == 4
