"""Concurrency limits and rate limits (F2 to F4)."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, BatchEnded, JobGroup, State
from rowlock.errors import ArgumentError, DeclarationError, NotFound, StartRefused
from rowlock.store import schema
from rowlock.store.admin.explain import Reason
from rowlock.testing import TestApp
from rowlock.worker.claim.poll_interval import PollInterval
from rowlock.worker.maintenance.announcer import Announcer
from support.databases import Database
from support.live import Live
from support.waiting import wait_until_async

pytestmark = [pytest.mark.sql("postgresql"), pytest.mark.usefixtures("unhurried_claims")]

POLICY: Any = {"max_attempts": 3, "timeout": 30}


@dataclass(frozen=True)
class Call:
    customer: str | None = None


@pytest.fixture
def app(app_factory: Callable[..., App], jobs: JobGroup) -> App:
    return app_factory(jobs)


@pytest.fixture
def case(app: App, engine: sa.Engine) -> Iterator[TestApp]:
    """The jobs of `jobs` on the test's database, with a clock that the test moves."""
    with TestApp(app, engine=engine, allow_failures=True) as made:
        yield made


# --- at once ------------------------------------------------------------------------------------------------------


async def test_concurrency_never_exceeds_the_limit(app_factory: Callable[..., App], database: Database) -> None:
    # contract: F2
    live = Live(app_factory, database, workers=10)
    live.app.limit("partner", concurrency=3)
    live.app.limit("own", concurrency=2, per="{customer}")
    now, most = Counter[object](), Counter[object]()

    async def work(what: object) -> None:
        now[what] += 1
        most[what] = max(most[what], now[what])
        for _ in range(50):  # let others begin
            await asyncio.sleep(0)
        now[what] -= 1

    @live.jobs.job(**POLICY, limit="partner")
    async def one(number: int) -> None:
        await work("partner")

    @live.jobs.job(**POLICY, limit="partner", queue="other")
    async def two(number: int) -> None:
        await work("partner")

    @live.jobs.job(**POLICY, limit="own")
    async def each(call: Call) -> None:
        await work(call.customer)

    made = [*one.enqueue_many(range(10)), *two.enqueue_many(range(10))]
    made += each.enqueue_many([Call(customer) for customer in "abab" * 4])
    async with live.worker():
        for record in made:
            await live.ended(record)
    assert most == {"partner": 3, "a": 2, "b": 2}


def test_a_lock_and_a_limit_both_apply(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F1, F2
    app.limit("partner", concurrency=5, rate=2, every="1m", per="{customer}")

    @jobs.job(**POLICY, lock="{customer}", limit="partner")
    def call(input: Call) -> None: ...

    made = call.enqueue_many([Call("a"), Call("a"), Call("a"), Call("b"), Call()])
    record = case.jobs.get(made[0].id)
    assert (record.lock_name, record.limit_name) == ("a", "partner:a")
    assert (case.jobs.get(made[4].id).lock_name, case.jobs.get(made[4].id).limit_name) == (None, "partner")
    assert case.drain() == 4
    assert case.jobs.explain(made[2].id).reason is Reason.LIMITED


def test_a_batch_callback_has_its_lock_and_limit(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F1, F2, P3
    app.limit("report", concurrency=1, per="{succeeded}")

    @jobs.job(**POLICY)
    def work(number: int) -> None: ...

    @jobs.job(**POLICY, lock="batch:{id}", limit="report")
    def last(ended: BatchEnded) -> None: ...

    with app.batch(then=last) as batch:
        work.enqueue_many([1, 2], batch=batch)
    case.drain()
    [then] = case.enqueued(last)
    assert (then.record.lock_name, then.record.limit_name) == (f"batch:{batch.id}", "report:2")
    assert then.record.state is State.SUCCEEDED


def test_a_batch_callback_can_have_a_lock_without_a_value(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F1, P3
    ran: list[int] = []
    app.limit("report", concurrency=1, per="{tenant}")

    @jobs.job(**POLICY, lock="{tenant}")
    def last(ended: BatchEnded, tenant: str | None = None) -> None:
        ran.append(ended.id)

    @jobs.job(**POLICY, limit="report")
    def other(ended: BatchEnded, tenant: str | None = None) -> None: ...

    with app.batch(then=last) as batch:
        pass
    with app.batch(then=other):
        pass
    case.drain()
    assert ran == [batch.id]
    [then] = case.enqueued(other)
    assert then.record.limit_name == "report"


# --- rates --------------------------------------------------------------------------------------------------------


def test_a_rate_holds_in_every_window(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F3
    app.limit("mail", rate=3, every="1m")
    started: list[Any] = []

    @jobs.job(max_attempts=2, timeout=30, limit="mail")
    def send(number: int) -> None:
        started.append(case.now)
        if number == 0:
            raise ValueError

    made = send.enqueue_many(range(2))
    assert case.drain() == 2
    case.advance(seconds=50)
    made += send.enqueue_many(range(2, 6))
    assert case.drain() == 1  # the failed attempt counts, too
    explanation = case.jobs.explain(made[-1].id)
    assert explanation.reason is Reason.LIMITED
    opens_at = f"{case.now + timedelta(seconds=10):%H:%M:%S}Z"
    assert f"3 can start in 60 s, and 3 have started, so the next one can start at {opens_at}" in explanation.sentence
    case.advance(seconds=9.9)
    assert case.drain() == 0
    case.advance(seconds=0.1)
    assert case.drain() == 2
    case.advance(seconds=49.9)
    assert case.drain() == 0
    for _ in range(3):
        case.advance(minutes=1)
        case.drain()
    assert len(started) == 7
    for at in started:
        assert len([one for one in started if at <= one < at + timedelta(minutes=1)]) <= 3


@pytest.mark.rest
@pytest.mark.alone
async def test_a_worker_sleeps_while_the_rate_limit_is_reached(
    app_factory: Callable[..., App], database: Database
) -> None:
    # contract: F3
    live = Live(app_factory, database, poll_ms=30_000)
    live.app.limit("mail", rate=1, every=1)

    @live.jobs.job(**POLICY, limit="mail")
    async def send(number: int) -> None: ...

    made = send.enqueue_many(range(3))
    async with live.worker():
        rows = [await live.ended(each) for each in made]
    starts = sorted(row.claimed_at for row in rows if row.claimed_at)
    gaps = [(later - earlier).total_seconds() for earlier, later in pairwise(starts)]
    assert [gap for gap in gaps if not 1 <= gap < 2] == []  # it polls every 30 s, and knew when to look


@pytest.mark.rest
async def test_a_job_starts_as_soon_as_the_worker_has_stored_its_new_limit(
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: F3
    live = Live(app_factory, database, poll_ms=30_000)
    live.app.limit("mail", concurrency=1)
    is_idle, announce, pause_after = asyncio.Event(), Announcer.work, PollInterval.after

    def note_idle(self: PollInterval, polled_at: float) -> float:
        is_idle.set()
        return pause_after(self, polled_at)

    async def announce_late(self: Announcer) -> float:
        await is_idle.wait()
        return await announce(self)

    @live.jobs.job(**POLICY, limit="mail")
    async def send() -> None: ...

    monkeypatch.setattr(Announcer, "work", announce_late)
    monkeypatch.setattr(PollInterval, "after", note_idle)
    job = send.enqueue()
    async with live.worker():
        assert (await live.ended(job)).state == "succeeded"


def test_a_prioritized_job_moves_to_the_front_of_its_wait_list(case: TestApp, app: App, engine: sa.Engine) -> None:
    # contract: O7
    app.limit("api", concurrency=1)
    started: list[int] = []

    @app.job(limit="api", **POLICY)
    def call(number: int) -> None:
        started.append(number)

    case.drain()
    app.limits.set("api", concurrency=0)
    *_, last = call.enqueue_many(range(5))
    case.drain()
    app.jobs.prioritize(last.id, to=0)
    with engine.connect() as conn:  # all five are still parked on one list
        assert [len(key) for key in conn.scalars(sa.select(schema.job.c.wait_key).distinct())] == [32]
    app.limits.reset("api")
    case.drain()
    assert started == [4, 0, 1, 2, 3]


def test_a_changed_period_starts_a_new_window(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F3
    app.limit("mail", rate=2, every="1d")

    @jobs.job(**POLICY, limit="mail")
    def send(number: int) -> None: ...

    send.enqueue_many(range(5))
    assert case.drain() == 2
    del app._declared.limits["mail"]
    app.limit("mail", rate=2, every="1m")  # a deploy
    assert case.drain() == 2
    case.advance(minutes=1)
    assert case.drain() == 1


async def test_limits_stored_by_an_older_process_are_overwritten(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine
) -> None:
    # contract: F2, F4
    live = Live(app_factory, database, unknown_ms=300)  # it announces itself three times in that time
    live.app.limit("partner", concurrency=3)

    @live.jobs.job(**POLICY, limit="partner")
    async def call() -> None: ...

    def number() -> int | None:
        with engine.connect() as connection:
            return connection.execute(sa.select(schema.limit.c.concurrency)).scalar()

    async with live.worker():
        await wait_until_async(lambda: number() == 3)
        with engine.begin() as connection:
            connection.execute(schema.limit.update().values(concurrency=5))
        await wait_until_async(lambda: number() == 3)


# --- what an operator can do --------------------------------------------------------------------------------------


def test_an_operator_changes_a_limit_until_it_is_reset(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F4, O6
    app.limit("partner", concurrency=5)

    @jobs.job(**POLICY, limit="partner")
    def call(number: int) -> None: ...

    made = call.enqueue(1)
    with pytest.raises(NotFound, match="no limit 'partner'"):
        case.limits.set("partner", concurrency=0)
    assert case.drain() == 1
    case.limits.set("partner", concurrency=0, by="ann")
    [limit] = case.limits.list()
    assert (limit.name, limit.concurrency, limit.is_set, limit.running) == ("partner", 0, True, 0)
    made = call.enqueue(2)
    assert case.drain() == 0  # a new worker, as after a deploy
    assert (
        "it is set to 0, so no job can start until you run `rowlock limits reset partner`"
        in case.jobs.explain(made.id).sentence
    )
    case.limits.reset("partner", by="ann")
    assert case.limits.list()[0].concurrency == 5
    assert case.drain() == 1
    with pytest.raises(ArgumentError, match="nothing to set"):
        case.limits.set("partner")
    with pytest.raises(ArgumentError, match="out of bounds"):
        case.limits.set("partner", concurrency=-1)
    with pytest.raises(NotFound, match="did you mean partner"):
        case.limits.set("partners", concurrency=1)
    with pytest.raises(ArgumentError, match="declared without a rate"):
        case.limits.set("partner", rate=1)


@pytest.mark.sql
def test_a_rate_override_applies_only_with_a_declared_window(case: TestApp, app: App, jobs: JobGroup) -> None:
    # contract: F4
    app.limit("mail", rate=5, every="1m")

    @jobs.job(**POLICY, limit="mail")
    def send(number: int) -> None: ...

    send.enqueue(1)
    assert case.drain() == 1
    case.limits.set("mail", rate=0)
    made = send.enqueue(2)
    assert case.drain() == 0
    assert (
        "it is set to 0, so no job can start until you run `rowlock limits reset mail`"
        in case.jobs.explain(made.id).sentence
    )
    del app._declared.limits["mail"]
    app.limit("mail", concurrency=5)  # a deploy that declares no rate any more
    assert case.drain() == 1
    assert case.limits.list()[0].rate is None


# --- refusals -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("numbers", "message"),
    [
        ({}, "set concurrency=5"),
        ({"concurrency": 0}, "from 1 to 10,000"),
        ({"rate": 5}, "needs both `rate` and `every`"),
        ({"concurrency": 5, "every": "1m"}, "needs both `rate` and `every`"),
        ({"rate": 5, "every": "soon"}, "`every` is 'soon'"),
        ({"rate": 5, "every": 0.5}, "`every` is"),
        ({"concurrency": 5, "per": "{a"}, "name of a field in braces"),
        ({"concurrency": 5, "per": "customer"}, "has no placeholder"),
    ],
)
def test_a_wrong_limit_is_refused(numbers: dict[str, Any], message: str) -> None:
    # contract: F2, F3
    with pytest.raises(DeclarationError, match=message):
        App("sqlite:///none.db").limit("partner", **numbers)


def test_an_unknown_limit_is_refused_before_any_record(app: App, jobs: JobGroup) -> None:
    # contract: F2, J5
    app.limit("partner", concurrency=5, per="{client}")

    @jobs.job(**POLICY, limit="partners")
    def misspelt(number: int) -> None: ...

    @jobs.job(**POLICY, limit="partner")
    def other_field(call: Call) -> None: ...

    with pytest.raises(DeclarationError, match=r"no limit 'partners' \(did you mean partner"):
        misspelt.enqueue(1)
    with pytest.raises(StartRefused, match=r"`per` is '{client}', but the job has only .*customer"):
        app._check_start()
    with pytest.raises(DeclarationError, match="already declared"):
        app.limit("partner", concurrency=5)
    with pytest.raises(DeclarationError, match="colon"):
        app.limit("a:b", concurrency=5)
