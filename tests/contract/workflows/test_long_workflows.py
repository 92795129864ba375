"""No accepted signal is lost silently, jobs publish values, and they continue as new (U15..U18)."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead, JobGroup, Published, Signal
from rowlock.errors import ArgumentError, CorruptPayload, KitError, NotFound, SignalTimeout, StepFailed
from rowlock.features.steps import continuation, operations, sql, waker, waking
from rowlock.testing import TestApp, context
from support.databases import Database
from support.jobtable import statements
from support.live import Live
from support.shop import Shop
from support.waiting import wait_until_async

only_logic = pytest.mark.databases("sqlite", reason="U15: this doesn't depend on the database")


@dataclass
class Stage:
    name: str
    day: date = date(2027, 1, 1)


say, stop = Signal[int]("say"), Signal[None]("stop")
stage = Published[Stage]("stage")


@pytest.fixture
def shop(app_factory: Callable[..., App], engine: sa.Engine) -> Iterator[Shop]:
    with TestApp(app_factory(JobGroup()), engine=engine, allow_failures=True) as t:
        yield Shop(t, engine)


def unread(shop: Shop) -> list[tuple[int, int | None]]:
    return [(each.count, each.job_id) for each in shop.t.app.status().problems if each.kind == "unread_signal"]


def reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if "unread signal" in each.getMessage()]


# --- unread signals -------------------------------------------------------------------------------------------------


def test_unread_signals_are_reported_once_however_the_job_ends(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U15
    t = shop.t
    monkeypatch.setattr(waking, "SCAN", 2)

    @shop.job()
    def session(ctx: Context, end: str) -> None:
        ctx.wait_signal("stop", stop, timeout="1d")
        if end == "dead":
            raise Dead("no")

    ids = {end: session.enqueue(end).id for end in ("waits", "succeeded", "dead", "cancelled")}
    ids["expired"] = session.using(delay="2h", expires="3h").enqueue("expired").id
    for id in ids.values():
        session.signal(say, 1, id=id)
    t.drain()
    assert (reports(caplog), unread(shop)) == ([], [])
    for end in ("succeeded", "dead"):
        for _ in range(2):  # the repetition isn't unread
            session.signal(stop, None, id=ids[end], dedupe="once")
    t.jobs.cancel(ids["cancelled"])
    t.advance(hours=4)
    t.drain()
    t.drain()
    states = {"succeeded": "succeeded", "dead": "dead", "cancelled": "cancelled", "expired": "cancelled"}
    assert sorted(reports(caplog)) == [
        f"job {ids[end]} ('session') has ended ({state}) with 1 unread signal: 'say'" for end, state in states.items()
    ]
    assert unread(shop) == [(4, ids["expired"])]
    for end in states:
        assert t.jobs.explain(ids[end]).sentence.endswith("it has 1 unread signal")
        assert [each.name for each in t.app.steps.get(ids[end]).signals] == ["say"]


@pytest.mark.sql
def test_the_advice_on_unread_signals_fits_how_the_jobs_ended(shop: Shop) -> None:  # contract: U15
    @shop.job()
    def session(ctx: Context, dies: bool) -> None:
        if dies:
            raise Dead("no")

    def advice_after(*, dies: bool) -> tuple[bool, bool]:
        session.signal(say, 1, id=session.enqueue(dies).id)
        shop.t.drain()
        [advice] = [each.advice for each in shop.t.app.status().problems if each.kind == "unread_signal"]
        return "replay" in advice, "continue_as_new" in advice

    assert advice_after(dies=True) == (True, False)
    assert advice_after(dies=False) == (True, True)
    shop.t.jobs.purge(state="dead")
    assert advice_after(dies=False) == (False, True)


def test_a_replay_reads_a_reported_signal(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:  # contract: U15
    @shop.job()
    def session(ctx: Context) -> None:
        shop.calls.append(ctx.wait_signal("next", say, timeout="1d"))

    id = session.enqueue().id
    shop.t.jobs.cancel(id)
    session.signal(say, 7, id=id)
    shop.t.drain()
    assert len(reports(caplog)) == 1
    shop.t.jobs.replay(id)
    shop.t.drain()
    assert (shop.calls, unread(shop)) == ([7], [])


def test_signals_that_are_deleted_before_their_report_are_logged(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    # contract: U15
    @shop.job()
    def session(ctx: Context) -> None:
        raise Dead(str(ctx.wait_signal("next", say, timeout="1d")))

    id = session.enqueue().id
    session.signal(say, 1, id=id)
    shop.t.drain()
    session.signal(say, 2, id=id)
    shop.t.jobs.purge(id)
    assert f"Deleting 1 signal that job {id} never read." in caplog.messages


def test_a_wait_leaves_a_signal_that_was_sent_after_its_deadline(shop: Shop) -> None:  # contract: U8
    @shop.job()
    def offer(ctx: Context, name: str) -> None:
        try:
            shop.calls.append((name, ctx.wait_signal("answer", say, timeout="15m")))
        except SignalTimeout:
            shop.calls.append((name, "expired", ctx.wait_signal("afterwards", say, timeout=0)))

    early, late = offer.enqueue("early").id, offer.enqueue("late").id
    shop.t.drain()
    shop.t.advance(minutes=14)
    offer.signal(say, 1, id=early)
    shop.t.advance(hours=5)  # no worker runs meanwhile
    offer.signal(say, 2, id=late)
    shop.t.drain()
    assert shop.calls == [("early", 1), ("late", "expired", 2)]


@pytest.mark.core
@pytest.mark.parametrize("sent", ["in the last step", "before the wait"])
async def test_a_worker_reports_a_signal_at_the_last_moment(
    app_factory: Callable[..., App],
    database: Database,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    sent: str,
) -> None:  # contract: U15
    monkeypatch.setattr(waker, "SCAN_EVERY_S", 0.05)
    live = Live(app_factory, database)

    @live.app.job(name="session", max_attempts=1, timeout=60)
    async def session(ctx: Context) -> None:
        await ctx.await_signal("stop", stop, timeout="1h")
        if sent == "in the last step":
            await ctx.astep("close", session.asignal, say, 1, id=ctx.id)

    job = await session.aenqueue()
    if sent == "before the wait":
        await session.asignal(say, 1, id=job.id)
    async with live.worker():
        await live.until(job, lambda record: record.state == "pending" and record.claimed_at)
        await session.asignal(stop, None, id=job.id)
        assert (await live.ended(job)).state == "succeeded"
        await wait_until_async(lambda: reports(caplog))


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="U15: on SQLite, the sender blocks the job")
@pytest.mark.parametrize("end", ["succeeds", "is deleted", "continues"])
def test_a_signal_that_commits_after_the_end_of_a_run(
    shop: Shop, caplog: pytest.LogCaptureFixture, end: str
) -> None:  # contract: U15, U16
    @shop.job()
    def session(ctx: Context, again: bool) -> None:
        if again:
            ctx.continue_as_new(False)
        if ctx.run_number > 1:
            shop.calls.append(ctx.wait_signal("next", say, timeout="30d"))

    id = session.using(key="k").enqueue(end == "continues").id
    with shop.engine.begin() as conn:
        assert session.using(conn, key="k").signal(say, 7) == id
        shop.t.drain()
        if end == "is deleted":
            shop.t.advance(days=8)
            shop.t.sweep()
    shop.t.drain()
    assert (shop.calls, len(reports(caplog))) == (([7], 0) if end == "continues" else ([], 1))
    assert unread(shop) == ([(1, id)] if end == "succeeds" else [])
    with pytest.raises(NotFound):
        session.using(key="k").signal(say, 8)


# --- continue as new ------------------------------------------------------------------------------------------------


@pytest.mark.core
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.rest
def test_a_job_continues_with_its_key_its_signals_and_its_values(shop: Shop, is_async: bool) -> None:  # contract: U16
    t = shop.t

    def chat(ctx: Context, total: int = 0, note: str = "") -> None:
        for turn in range(3):
            total += (n := ctx.wait_signal(f"hear:{turn}", say, timeout="1y"))
            ctx.step(f"reply:{turn}", shop.calls.append, (ctx.run_number, n, note))
        ctx.publish("total", stage, Stage(str(total)))
        with suppress(Exception):
            ctx.continue_as_new(total, note="é😀")

    async def achat(ctx: Context, total: int = 0, note: str = "") -> None:
        for turn in range(3):
            total += (n := await ctx.await_signal(f"hear:{turn}", say, timeout="1y"))
            await ctx.astep(f"reply:{turn}", asyncio.to_thread, shop.calls.append, (ctx.run_number, n, note))
        await ctx.apublish("total", stage, Stage(str(total)))
        ctx.continue_as_new(total, note="é😀")

    by_key = shop.job()(achat if is_async else chat).using(key="user:7", headers={"from": "é"})
    id = by_key.enqueue().id
    for n in range(5):
        by_key.signal(say, n)
    t.drain()
    assert shop.calls == [(1, 0, ""), (1, 1, ""), (1, 2, ""), (2, 3, "é😀"), (2, 4, "é😀")]
    assert (by_key.enqueue().id, by_key.published(stage)) == (id, Stage("3"))
    assert list(t.steps(id)) == ["hear:0", "reply:0", "hear:1", "reply:1", "hear:2"]
    by_key.signal(say, 5)
    t.drain()
    assert (by_key.published(stage), list(t.steps(id))) == (Stage("15"), ["hear:0"])
    assert ((job := t.jobs.get(id)).headers, job.run_number, job.continued_at) == ({"from": "é"}, 3, t.now)
    assert shop.count("rowlock_signal") == 0


def test_a_late_run_takes_no_more_statements_than_an_early_one(shop: Shop) -> None:  # contract: U16
    sent_before: dict[int, int] = {}

    @shop.job()
    def chat(ctx: Context) -> None:
        sent_before[ctx.run_number] = len(sent)
        n = ctx.wait_signal("hear", say, timeout="1h")
        ctx.publish("heard", stage, Stage(str(n)))
        if ctx.run_number <= 40:
            ctx.step("next", chat.signal, say, n + 1, id=ctx.id, dedupe=str(n))
            ctx.continue_as_new()

    with statements(sa.Engine) as sent:
        chat.signal(say, 1, id=chat.enqueue().id)
        shop.t.drain()
    # The cheapest of ten runs decides, because a periodic statement can fall into any of them.
    early, late = (min(sent_before[n + 1] - sent_before[n] for n in runs) for runs in (range(6, 16), range(31, 41)))
    assert 0 < late <= early


def test_dedupe_holds_for_the_current_and_the_previous_run(shop: Shop) -> None:  # contract: U16
    @shop.job()
    def chat(ctx: Context) -> None:
        ctx.step("note", shop.calls.append, ctx.wait_signal("hear", say, timeout="1y"))
        ctx.continue_as_new()

    id = chat.enqueue().id
    for together in ([1], [1], [2, 3, 4, 2], [1]):  # the second 2 waits in the backlog for two more runs
        for n in together:
            chat.signal(say, n, id=id, dedupe=str(n))
        shop.t.drain()
    assert (shop.calls, shop.count("rowlock_signal")) == ([1, 2, 3, 4, 1], 1)


@pytest.mark.sql
def test_retention_takes_earlier_runs_and_counts_from_the_last(shop: Shop) -> None:  # contract: U16
    t = shop.t

    @shop.job(keep_result="1h")
    def part() -> int:
        return 1

    @shop.job()
    def subscription(ctx: Context) -> None:
        if ctx.run_number == 3:
            return
        if ctx.attempt == 1 and ctx.run_number not in shop.calls:
            shop.calls.append(ctx.run_number)
            raise OSError
        ctx.child("invoice", part.prepare())
        ctx.sleep("month", "30d")
        ctx.continue_as_new()

    def after(days: int) -> list[int]:
        t.advance(days=days)
        for _ in range(2):
            t.drain()
            t.advance(hours=1)
        t.sweep()
        return [shop.count(f"rowlock_{name}") for name in ("job", "attempt", "batch")]

    subscription.enqueue()
    assert after(0) == [2, 1, 1]
    assert after(30)[1] == 2
    assert after(8) == [2, 1, 1]
    assert after(30)[0] == 1  # it has succeeded without a step, two months after its enqueue
    assert after(8) == [0, 0, 0]


def test_a_continuation_is_all_or_nothing(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: U16
    t, start = shop.t, continuation.start

    @shop.job()
    def loop(ctx: Context, n: int) -> None:
        ctx.step("work", shop.calls.append, n)
        if n == 2 and "cancelled" not in shop.calls:
            shop.calls.append("cancelled")
            t.app.jobs.cancel(ctx.id)
        if n < 3:
            ctx.continue_as_new(n + 1)

    def fail_once(*arguments: Any) -> None:
        start(*arguments)
        monkeypatch.setattr(continuation, "start", start)
        raise OSError

    monkeypatch.setattr(continuation, "start", fail_once)
    id = loop.enqueue(1).id
    t.drain()
    assert (t.jobs.get(id).state, t.jobs.payload(id), list(t.steps(id))) == ("cancelled", b'{"n":2}', ["work"])
    t.jobs.replay(id)
    t.drain()
    assert shop.calls == [1, 2, "cancelled", 3]
    assert t.jobs.rerun(job="loop").count == 0


@only_logic
def test_the_next_run_has_all_attempts_and_the_lock_of_its_arguments(shop: Shop) -> None:  # contract: U16
    @shop.job(lock="customer:{customer}")
    def loop(ctx: Context, customer: int | None, to: int | None) -> None:
        if ctx.run_number == 2:
            shop.calls.append((ctx.attempt, shop.t.app.jobs.get(ctx.id).lock_name))
            other.using(headers=ctx.headers).enqueue()
        elif ctx.attempt == 1:
            raise OSError
        else:
            ctx.continue_as_new(to, to)

    @shop.job()
    def other(ctx: Context) -> None:
        assert ctx.run_number == 1

    loop.enqueue(1, 2)
    loop.enqueue(4, None)
    loop.using(lock="own").enqueue(3, 3)
    shop.t.drain()
    shop.t.advance(minutes=10)
    shop.t.drain()
    assert sorted(shop.calls, key=str) == [(1, "customer:2"), (1, "own"), (1, None)]
    assert {each.state for each in shop.t.jobs.list().items} == {"succeeded"}


@pytest.mark.sql
def test_the_next_run_waits_for_its_first_lock(shop: Shop) -> None:  # contract: U16, F1
    @shop.job(lock="{customer}")
    def loop(ctx: Context, customer: str | None) -> None:
        if customer is None:
            ctx.continue_as_new("a")
        shop.calls.append(ctx.run_number)

    holder = loop.using(delay="1d").enqueue("a").id
    running = "state = 'running', token = 't', claimed_at = created_at, lease_expires_at = run_at"
    shop.execute(f"UPDATE rowlock_job SET {running} WHERE id = {holder}")
    loop.enqueue(None)
    shop.t.drain()
    assert shop.calls == []
    shop.execute(f"DELETE FROM rowlock_job WHERE id = {holder}")
    shop.t.drain()
    assert shop.calls == [2]


@only_logic
@pytest.mark.parametrize(
    ("misuse", "words"),
    [
        (lambda ctx: ctx.continue_as_new("one"), "can't continue as new with these arguments"),
        (lambda ctx: ctx.continue_as_new(), "can't continue as new with these arguments"),
        (lambda ctx: ctx.step("outer", ctx.continue_as_new, 1), "inside another step"),
        (lambda ctx: ctx.publish("wrong", stage, 7), "Step 'wrong' can't publish its value"),
        (lambda ctx: ctx.publish("wrong", "stage", 7), "Pass a Published"),
    ],
)
def test_a_misuse_keeps_the_steps(
    shop: Shop, misuse: Callable[[Context], None], words: str
) -> None:  # contract: U16, U17
    @shop.job()
    def loop(ctx: Context, n: int) -> None:
        ctx.step("work", int)
        with suppress(Exception):
            misuse(ctx)

    id = loop.enqueue(1).id
    shop.t.drain()
    record = shop.t.jobs.get(id)
    assert (record.state, list(shop.t.steps(id))) == ("dead", ["work"])
    assert words in (record.error_summary or "")


def test_a_plain_context_skips_publishing_and_cannot_continue() -> None:  # contract: U13
    ctx = context()
    ctx.publish("new", stage, Stage("new"))
    assert asyncio.run(ctx.astep("plain function", abs, -1)) == 1
    with pytest.raises(KitError, match="TestApp"):
        ctx.continue_as_new()


# --- published values -----------------------------------------------------------------------------------------------


def test_a_later_attempt_never_shows_an_older_value(shop: Shop) -> None:  # contract: U17
    @shop.job()
    def checkout(ctx: Context) -> None:
        for name in ("stage", "reserved", "paid"):  # a step can have the name of a value
            ctx.publish(name, stage, Stage(f"{name} {len(shop.calls)}"))
            shop.calls.append(checkout.published(stage, id=ctx.id).name)
        try:
            ctx.wait_signal("stop", stop, timeout="1d")
        finally:
            ctx.publish("done", stage, Stage("done"))

    id = checkout.enqueue().id
    assert checkout.published(stage, id=id) is None
    shop.t.drain()
    checkout.signal(stop, None, id=id)
    shop.t.drain()
    assert shop.calls == ["stage 0", "reserved 1", "paid 2", "paid 2", "paid 2", "paid 2"]
    assert checkout.published(stage, id=id) == Stage("done")
    with pytest.raises(CorruptPayload, match="published value 'stage'"):
        checkout.published(Published[int]("stage"), id=id)


@pytest.mark.sql
def test_a_key_finds_the_active_job_or_else_the_newest(shop: Shop) -> None:  # contract: U17
    @shop.job()
    def checkout(ctx: Context, end: str) -> None:
        ctx.publish("end", stage, Stage(end))
        if end.startswith("dead"):
            raise Dead("no")
        if end == "waits":
            ctx.sleep("rest", "1d")

    @shop.job()
    def other() -> None: ...

    by_key = checkout.using(key="cart é")
    for end in ("succeeded", "dead", "succeeded again", "dead again", "waits"):
        shop.t.advance(seconds=1)
        id = by_key.enqueue(end).id
        shop.t.drain()
        assert by_key.published(stage) == Stage(end)
    shop.t.jobs.cancel(id)
    assert by_key.published(stage) == Stage("waits")
    assert by_key.published(Published[int]("never"), timeout="1h") is None  # it has ended, so this doesn't wait
    for missing in (lambda: checkout.using(key="cart").published(stage), lambda: other.published(stage, id=id)):
        with pytest.raises(NotFound):
            missing()
    for id in (-1, 2**70):
        with pytest.raises(NotFound):
            checkout.published(stage, id=id)
    with pytest.raises(ArgumentError, match="either a key or an id"):
        checkout.published(stage)


async def test_a_reader_waits_for_the_first_value(
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U17
    live, poll, polled = Live(app_factory, database), operations._Reader.poll, set()

    @live.app.job(name="checkout", max_attempts=1, timeout=60)
    async def checkout(ctx: Context) -> None:
        await ctx.apublish("paid", stage, Stage("paid"))

    id = (await checkout.using(key="k").aenqueue()).id
    assert await checkout.apublished(stage, id=id, timeout=0.05) is None
    monkeypatch.setattr(operations._Reader, "poll", lambda self, *args: (poll(self, *args), polled.add(self))[0])
    readers = asyncio.gather(
        checkout.using(key="k").apublished(stage, timeout=60),
        asyncio.to_thread(checkout.published, stage, id=id, timeout=60),
    )
    await wait_until_async(lambda: len(polled) == 2)
    async with live.worker():
        assert await readers == [Stage("paid")] * 2


def test_an_attempt_that_has_lost_its_job_publishes_nothing(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: U17
    publish = sql.note

    @shop.job()
    def checkout(ctx: Context) -> None:
        ctx.publish("paid", stage, Stage("paid"))

    monkeypatch.setattr(sql, "note", lambda c, db, record, *rest: publish(c, db, record._replace(token="x"), *rest))
    id = checkout.enqueue().id
    shop.t.drain()
    assert checkout.published(stage, id=id) is None


# --- for operators --------------------------------------------------------------------------------------------------


def test_the_step_that_has_failed_is_named(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:  # contract: U18
    def post(page: int) -> None:
        if page == 3:
            raise ConnectionError

    @shop.job()
    def export(ctx: Context, again: bool) -> None:
        if ctx.run_number == 2:
            with suppress(SignalTimeout):
                ctx.wait_signal("answer", say, timeout=0)
            ctx.sleep("rest", "1d")
        with suppress(*[StepFailed] * again):
            for page in range(5):
                ctx.step(f"page:{page}", post, page)
        caplog.clear()
        ctx.continue_as_new(again)

    dies, goes_on = export.enqueue(False).id, export.enqueue(True).id
    for state in ("pending", "dead"):
        shop.t.drain()
        why = shop.t.jobs.explain(dies)
        assert (why.state, why.clauses[-1]) == (state, "it stopped in step 'page:3'")
        shop.t.advance(minutes=10)
    saved = shop.t.app.steps.get(goes_on)
    assert (saved.unfinished, [each.status for each in saved.steps]) == ({}, ["timed_out", "waiting"])
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING and "answer" in each.getMessage()]


async def test_the_steps_that_run_are_named(app_factory: Callable[..., App], database: Database) -> None:
    # contract: U18
    live, done = Live(app_factory, database).check_leases_often(), asyncio.Event()

    @live.app.job(name="export", max_attempts=1, timeout=60)
    async def export(ctx: Context) -> None:
        await asyncio.gather(*(ctx.astep(name, done.wait) for name in "ab"), ctx.astep("c", asyncio.sleep, 0))

    async def named() -> bool:
        return (await asyncio.to_thread(live.app.jobs.explain, job.id)).clauses[-1] == "it is in steps 'a', 'b'"

    job = await export.aenqueue()
    async with live.worker():
        await wait_until_async(named)
        done.set()
        await live.ended(job)
    assert (await live.app.steps.aget(job.id)).unfinished == {}
