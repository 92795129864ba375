"""A sync handler that completes its work shortly after its timeout has succeeded, so the work isn't repeated (R3)."""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from rowlock import Ack, App, Context, Dead, Retry, Snooze
from rowlock.testing import TestApp
from rowlock.worker.attempts.stray_tasks import current
from support.live import Live, time_out
from support.queue_tables import FORMS, Queue, skip_missing
from support.stops import catches_stop
from support.waiting import wait_until

only_logic = pytest.mark.databases("sqlite", reason="R3: the database has no part in it")


@pytest.fixture
def live(live_factory: Callable[..., Live], bystanders: None) -> Live:
    return live_factory()


def pass_the_timeout() -> None:
    """Return when the worker has asked the handler to stop. The handler hasn't seen that."""
    time_out()
    wait_until(lambda: current.get().stop.reason)


async def test_finished_work_succeeds_with_a_warning(live: Live, caplog: pytest.LogCaptureFixture) -> None:
    # contract: R3
    mails, failures = [], []
    live.app.on_failure(lambda error, _ctx: failures.append(error))

    @live.jobs.job(max_attempts=5, timeout=60, keep_result="1d")
    def send(ctx: Context) -> int:
        assert not catches_stop(ctx)
        pass_the_timeout()
        ctx.raise_if_lost()
        assert ctx.stop_reason is None
        mails.append(ctx.attempt)
        return 42

    async with live.worker():
        record = await live.ended(send.enqueue())
    assert (record.state, record.attempt, send.result(record.id), mails, failures) == ("succeeded", 1, 42, [1], [])
    [warning] = [line.getMessage() for line in caplog.records if line.levelno >= logging.WARNING]
    assert "after its timeout of 60 s" in warning


def leaves_its_loop(ctx: Context) -> None:
    while not catches_stop(ctx):
        pass


def snoozes_when_stopped(ctx: Context) -> Snooze | None:
    return Snooze(0) if catches_stop(ctx) else None


def swallows_a_steps_exit(ctx: Context) -> None:
    with suppress(BaseException):
        ctx.step("never runs", list)


def raises(error: Exception) -> Callable[[Context], None]:
    def end(_ctx: Context) -> None:
        raise error

    return end


ENDS: dict[str, tuple[Callable[[Context], Any], str]] = {
    "leaves its loop": (leaves_its_loop, "timed_out"),
    "is stopped": (Context.raise_if_stopping, "timed_out"),
    "snoozes when stopped": (snoozes_when_stopped, "timed_out"),
    "swallows a step's exit": (swallows_a_steps_exit, "timed_out"),
    "fails": (raises(OSError()), "timed_out"),
    "gives up": (raises(Dead("no")), "rejected"),
    "asks for a retry": (lambda _: Retry(), "attempts_exhausted"),
}


@only_logic
@pytest.mark.main("sqlite")  # each ending takes another branch
@pytest.mark.parametrize("ending", ENDS)
async def test_unfinished_work_doesnt_succeed(live: Live, ending: str) -> None:
    # contract: R3
    end, category = ENDS[ending]

    @live.jobs.job(max_attempts=1, timeout=60)
    def work(ctx: Context) -> Any:
        pass_the_timeout()
        return end(ctx)

    async with live.worker():
        record = await live.ended(work.enqueue())
    assert (record.state, record.category) == ("dead", category)


@only_logic
@pytest.mark.parametrize("is_saga", [False, True], ids=["steps", "saga"])
async def test_a_late_last_step_ends_its_workflow(live: Live, is_saga: bool) -> None:
    # contract: R3, U20
    @live.jobs.job(max_attempts=1, timeout=60)
    def refund() -> None: ...

    @live.jobs.job(max_attempts=1, timeout=60)
    def order(ctx: Context) -> None:
        if is_saga:
            ctx.add_compensation("refund", refund.prepare())
        ctx.step("ship", pass_the_timeout)

    async with live.worker():
        assert (await live.ended(order.enqueue())).state == "succeeded"


@only_logic
async def test_a_late_step_is_followed_by_the_next_without_using_an_attempt(live: Live) -> None:
    # contract: R3
    done = []

    def ship() -> None:
        pass_the_timeout()
        done.append("ship")

    @live.jobs.job(max_attempts=1, timeout=60)
    def order(ctx: Context) -> None:
        ctx.step("ship", ship)
        ctx.step("mail", lambda: done.append("mail"))

    async with live.worker():
        assert ((await live.ended(order.enqueue())).state, done) == ("succeeded", ["ship", "mail"])


@only_logic
async def test_a_workflow_that_is_always_late_for_its_next_step_times_out(live: Live) -> None:
    # contract: R3
    @live.jobs.job(max_attempts=1, timeout=60)
    def order(ctx: Context) -> None:
        ctx.step("ship", list)
        pass_the_timeout()
        ctx.step("mail", list)

    async with live.worker():
        assert (await live.ended(order.enqueue())).category == "timed_out"


@only_logic
@pytest.mark.parametrize("kind", ["step", "transaction"])
async def test_a_step_that_leaves_its_loop_at_the_timeout_is_not_saved(live: Live, kind: str) -> None:
    # contract: R3
    @live.jobs.job(max_attempts=2, timeout=60, keep_result="1d")
    def export(ctx: Context) -> int:
        def write_pages() -> int:
            if ctx.attempt == 1:
                pass_the_timeout()
            return 24 if catches_stop(ctx) else 100

        return getattr(ctx, kind)("pages", write_pages)

    async with live.worker():
        record = await live.ended(export.enqueue())
    assert export.result(record.id) == 100


async def test_a_late_transaction_is_rolled_back(live: Live) -> None:
    # contract: R3, L8
    @live.jobs.job(max_attempts=1, timeout=60)
    def follow_up() -> None: ...

    @live.jobs.job(max_attempts=1, timeout=60, transactional=True)
    def book() -> None:
        follow_up.enqueue()
        pass_the_timeout()

    async with live.worker():
        record = await live.ended(book.enqueue())
    assert (record.category, len(live.rows())) == ("timed_out", 1)


@pytest.mark.parametrize("sees_stop", [False, True], ids=["whole", "cut short"])
@pytest.mark.parametrize("batch", [False, True], ids=["row", "batch"])
@pytest.mark.parametrize("form", FORMS)
async def test_rows_are_deleted_only_if_their_late_handler_is_done(
    live: Live, form: str, dialect: str, batch: bool, sees_stop: bool
) -> None:
    # contract: R3
    mail = Queue(live, skip_missing(form, dialect), "attempt")
    letters = mail.letters()

    def one(body: str, ctx: Context) -> None:
        pass_the_timeout()
        assert not sees_stop or catches_stop(ctx)

    def many(bodies: list[str], ctx: Context) -> list[Ack]:
        one(bodies[0], ctx)
        return [Ack() for _ in bodies]

    options = {"max_attempts": 1, "dead_letter": letters, "timeout": 60}
    mail.subscribe(**options, **({"batch_size": 3} if batch else {}))(many if batch else one)
    mail.add("a", "b", "c", attempt=1)
    async with live.worker():
        await mail.until_empty()
    assert len(mail.rows(letters)) == (3 if sees_stop else 0)


@pytest.mark.parametrize(
    ("seconds", "options", "state"),
    [
        ([89], {}, "succeeded"),
        ([91], {}, "dead"),
        ([31, 60], {}, "dead"),
        ([91], {"overrun": 120}, "succeeded"),
        ([31], {"executor": "process"}, "dead"),
    ],
)
def test_the_test_kit_allows_the_same_overrun(seconds: list[int], options: dict[str, Any], state: str) -> None:
    # contract: R3
    app = App("sqlite:////nowhere/at/all.db")
    ADVANCES[:] = [lambda each=each: t.advance(seconds=each) for each in seconds]
    job = app.job(max_attempts=1, timeout=30, lease=300, **options)(advance_the_clock)
    with TestApp(app, allow_failures=True) as t:
        id_ = job.enqueue().id
        t.drain()
        assert t.jobs.get(id_).state == state


ADVANCES: list[Callable[[], object]] = []


def advance_the_clock() -> None:
    """A handler at the top of its module, as `executor="process"` requires."""
    for advance in ADVANCES:
        advance()
