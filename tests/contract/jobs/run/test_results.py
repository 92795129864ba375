"""Results are stored with their type until they expire (P1)."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Dead, JobGroup, Retry
from rowlock.errors import (
    CorruptPayload,
    DatabaseUnavailable,
    JobFailed,
    NotFinished,
    NotFound,
    ResultError,
    ResultExpired,
)
from rowlock.features.results import poller as waits
from rowlock.features.results.codec import result_attachment
from rowlock.features.results.poller import ResultPoller
from rowlock.features.results.sql import stored
from rowlock.model.attempts.settlement import Settlement, State
from rowlock.store import schema
from rowlock.store.admin import explain as explaining
from rowlock.store.jobs.settle import settle
from rowlock.store.types.leases import SettleResult
from rowlock.testing import TestApp
from support.databases import Database
from support.jobtable import JobTable, failing, statements
from support.live import Live
from support.waiting import BOUND, wait_until_async

POLICY: Any = {"max_attempts": 2, "timeout": 30, "keep_result": "1h"}


@dataclass(frozen=True)
class Report:
    pages: int
    title: str | None = None


@pytest.fixture
def case(app_factory: Callable[..., App], jobs: JobGroup, engine: sa.Engine) -> Iterator[TestApp]:
    """The jobs of `jobs` on the test's database, with a clock that the test moves."""
    app = app_factory(jobs)
    with TestApp(app, engine=engine, allow_failures=True) as made:
        yield made


def results(db: Any) -> dict[int, str]:
    with db.engine().connect() as connection:
        return {row.job_id: row.value for row in connection.execute(sa.select(schema.result))}


# --- what comes back ----------------------------------------------------------------------------------------------


def test_the_result_has_its_type_until_it_expires(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1
    @jobs.job(**POLICY)
    def render(pages: int) -> Report | Retry | None:
        return Report(pages, "März") if pages else None

    [full, empty] = render.enqueue_many([7, 0])
    with pytest.raises(NotFinished, match=f"Job {full.id} .* is pending"):
        render.result(full.id)
    case.drain()
    assert (render.result(full.id), render.result(empty.id)) == (Report(7, "März"), None)
    assert case.jobs.get(full.id).result_expires_at == case.now + timedelta(hours=1)

    case.advance(minutes=59)
    assert render.result(full.id) == Report(7, "März")
    case.advance(minutes=1)
    with pytest.raises(ResultExpired, match="It has expired"):
        render.result(full.id)
    case.advance(hours=2)
    assert case.sweep().swept == 2
    assert results(case._test_databases["default"]) == {}
    assert case.jobs.get(full.id).state == "succeeded"


def test_a_result_can_outlive_its_record(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1 N2
    @jobs.job(max_attempts=1, timeout=5, keep_result=timedelta(days=30))
    async def count() -> int:
        return 5

    record = count.enqueue().id
    case.drain()
    case.advance(days=8)
    case.sweep()
    with pytest.raises(NotFound):
        case.jobs.get(record)
    assert count.result(record) == 5


def test_a_missing_result_is_explained(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1
    @jobs.job(**POLICY, name="count")
    def count(what: str) -> int | Dead:
        if what == "dead":
            return Dead("no such file")
        raise ConnectionError

    @jobs.job(max_attempts=1, timeout=5, name="other")
    def other() -> None: ...

    dead, failed, cancelled = (count.enqueue(what).id for what in ("dead", "failed", "cancelled"))
    done = other.enqueue().id
    case.jobs.cancel(cancelled)
    case.drain()
    with pytest.raises(NotFinished):
        count.result(failed)
    case.advance(minutes=1)
    case.drain()
    with pytest.raises(JobFailed, match="rejected: no such file") as caught:
        count.result(dead)
    assert (caught.value.id, caught.value.state, caught.value.category) == (dead, "dead", "rejected")
    with pytest.raises(JobFailed, match="after attempt 2 of 2") as caught:
        count.result(failed)
    assert (caught.value.category, caught.value.error_class) == ("failed", "ConnectionError")
    with pytest.raises(JobFailed, match="it was cancelled"):
        count.result(cancelled)
    assert other.result(done) is None  # it keeps nothing, and has succeeded
    with pytest.raises(NotFound, match="is a call of 'other', not of 'count'"):
        count.result(done)
    for unknown in (done + 1, -1):
        with pytest.raises(NotFound, match="isn't committed yet"):
            count.result(unknown)
    with pytest.raises(NotFound, match=f"No job has the id {2**70}"):
        count.result(2**70)


def test_a_replayed_record_has_a_result_like_any_other(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1 O2
    broken = [True]

    @jobs.job(max_attempts=1, timeout=5, keep_result=60)
    def count() -> int:
        if broken:
            raise ConnectionError
        return 5

    record = count.enqueue().id
    case.drain()
    broken.clear()
    case.jobs.replay(record)
    with pytest.raises(NotFinished):
        count.result(record)
    case.drain()
    assert count.result(record) == 5


def test_a_result_of_another_type_is_detected(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1 W5
    @jobs.job(**POLICY)
    def render() -> Report:
        return Report(1)

    record = render.enqueue().id
    case.drain()
    with case.engine().begin() as connection:
        connection.execute(schema.result.update().values(value='{"pages": "one", "title": null}'))
    with pytest.raises(CorruptPayload, match=r"the stored result doesn't fit its type: Report\.pages"):
        render.result(record)


HOSTILE: dict[str, tuple[Any, Any, str]] = {
    "NaN": (float, float("nan"), "NaN"),
    "a surrogate": (str, "\ud800", "surrogate"),
    "too large": (str, "x" * (1 << 20), "more than job.payload_max"),
    "too large in bytes": (str, "ä" * (1 << 19), "more than job.payload_max"),
    "another type": (int, "7", "int"),
    "nothing": (int, None, "int"),
}


@pytest.mark.parametrize("transactional", [False, True], ids=["plain", "transactional"])
def test_a_job_whose_result_cannot_be_stored_is_dead_at_once(
    case: TestApp, jobs: JobGroup, transactional: bool
) -> None:
    # contract: P1 W2 S6

    def returning(value: Any, tp: Any) -> Callable[[], Any]:
        def handler() -> Any:
            return value

        handler.__annotations__["return"] = tp
        return handler

    for name, (tp, value, _) in HOSTILE.items():
        options: Any = {**POLICY, "max_attempts": 3, "name": name, "transactional": transactional}
        jobs.job(**options)(returning(value, tp))
    records = {name: case.app.declared_jobs[name].enqueue().id for name in HOSTILE}
    case.drain()
    for name, (_, _, words) in HOSTILE.items():
        record = case.jobs.get(records[name])
        assert (record.state, record.error_class) == ("dead", "rowlock.errors.ResultError"), name
        assert record.attempt == 1, name
        assert words in str(record.error_summary), name  # names the rule and no value, so it is kept
    assert {type(failure.exception) for failure in case.failures} == {ResultError}
    assert results(case._test_databases["default"]) == {}


def test_strange_and_large_results_come_back_as_they_were(case: TestApp, jobs: JobGroup) -> None:
    # contract: P1 W3
    strange = ["\0", "a\0b", "'; DROP TABLE rowlock_job; --", "%s :x {y} \\", "😀" * 1_000, "\ufffe", ""]

    @jobs.job(**POLICY)
    def echo(text: str) -> dict[str, str]:
        return {text: text}

    @jobs.job(**POLICY)
    def large() -> bytes:
        return b"\xff" * 700_000

    texts, big = echo.enqueue_many(strange), large.enqueue_many([None] * 3)
    case.drain()
    assert [echo.result(each.id) for each in texts] == [{text: text} for text in strange]
    assert all(large.result(each.id) == b"\xff" * 700_000 for each in big)


# --- the settlement -------------------------------------------------------------------------------------------------


@pytest.mark.sql
def test_the_holder_writes_result_and_success_atomically(frozen_table: JobTable) -> None:
    # contract: P1 L1
    first, lost, plain = frozen_table.running(3)
    frozen_table.change(lost.id, token="somebody else's")

    def returned(lease: Any, text: str) -> Settlement:
        return Settlement(
            lease.id, lease.token, State.SUCCEEDED, "succeeded", attachment=result_attachment(text, 60_000)
        )

    settlements = [
        returned(first, "1"),
        returned(lost, "2"),
        Settlement(plain.id, plain.token, State.SUCCEEDED, "succeeded"),
    ]
    assert frozen_table.db.run(settle, settlements) == [SettleResult.SETTLED, SettleResult.LOST, SettleResult.SETTLED]
    assert results(frozen_table.db) == {first.id: "1"}
    assert frozen_table.db.run(settle, settlements[:1], repeated=True) == [SettleResult.SETTLED]  # its answer was lost
    assert frozen_table.db.run(stored, first.id) == b"1"
    frozen_table.clock.move(seconds=60)
    assert frozen_table.db.run(stored, first.id) is None


def test_a_job_without_a_result_sends_no_extra_statement(frozen_table: JobTable) -> None:
    # contract: P1
    leases = frozen_table.running(5)
    with statements(frozen_table.db.engine()) as sent:
        frozen_table.db.run(
            settle, [Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded") for lease in leases]
        )
    assert not [statement for statement in sent if "rowlock_result" in statement or "rowlock_progress" in statement]
    assert len([statement for statement in sent if statement.startswith(("BEGIN", "COMMIT"))]) in (0, 2)  # SQLite: 2


def test_many_large_results_settle_together(frozen_table: JobTable) -> None:
    # contract: P1; one statement of this size would be more than a server takes
    leases = frozen_table.running(40)
    text = '"' + "x" * 1_000_000 + '"'
    settlements = [
        Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded", attachment=result_attachment(text, 60_000))
        for lease in leases
    ]
    assert set(frozen_table.db.run(settle, settlements)) == {SettleResult.SETTLED}
    assert len(results(frozen_table.db)) == 40


# --- waiting --------------------------------------------------------------------------------------------------------


async def test_two_workers_and_many_waiters(app_factory: Callable[..., App], database: Database) -> None:
    # contract: P1
    live = Live(app_factory, database, workers=4)
    runs: list[int] = []

    @live.jobs.job(**POLICY)
    async def double(number: int, ctx: Context) -> int:
        runs.append(number)
        return 2 * number

    async with live.worker(), live.app.worker():
        made = double.enqueue_many(range(30))
        found = await asyncio.gather(*(double.await_result(each.id, timeout=20) for each in made))
    assert found == [2 * number for number in range(30)]
    assert sorted(runs) == list(range(30))


async def test_a_wait_ends_with_the_job_if_a_worker_of_this_process_runs_it(
    app_factory: Callable[..., App], database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: P1 K4
    live, paused = Live(app_factory, database), asyncio.Event()
    monkeypatch.setattr(waits, "FIRST_PAUSE_S", 3_600.0)
    monkeypatch.setattr(waits, "LONGEST_PAUSE_S", 3_600.0)

    loop, poll = asyncio.get_running_loop(), waits.ResultPoller._poll
    monkeypatch.setattr(waits.ResultPoller, "_poll", lambda *args: (poll(*args), loop.call_soon_threadsafe(paused.set)))

    @live.jobs.job(**POLICY)
    async def count() -> int:
        await paused.wait()
        return 5

    async with live.worker():
        assert await asyncio.wait_for(count.await_result(count.enqueue().id, timeout=3_600), BOUND) == 5
    assert not live.app.databases["default"].per_process(ResultPoller).awaited


async def test_a_wait_times_out_with_a_reason(app_factory: Callable[..., App], database: Database) -> None:
    # contract: P1 H4
    live = Live(app_factory, database)

    @live.jobs.job(**POLICY)
    async def count() -> int:
        return 5

    record = count.enqueue().id
    with pytest.raises(NotFinished, match=r"no worker has declared .* start `rowlock run`"):
        await count.await_result(record, timeout=0.2)
    with pytest.raises(ValueError, match="timeout is -1"):
        await count.await_result(record, timeout=-1)
    with pytest.raises(NotFound):
        await count.await_result(record + 1, timeout=5)
    async with live.worker():
        assert await count.await_result(record, timeout=timedelta(seconds=20)) == 5
        assert await asyncio.to_thread(count.wait_result, record, timeout="20s") == 5
    await live.app.aclose()


async def test_in_a_test_app_a_wait_runs_what_is_due(app_factory: Callable[..., App], jobs: JobGroup) -> None:
    # contract: P1 X1
    @jobs.job(**POLICY)
    async def count() -> int:
        return 5

    app = app_factory(jobs)
    with TestApp(app):
        assert await count.await_result(count.enqueue().id, timeout=60) == 5
        later = count.using(delay=60).enqueue().id
        with pytest.raises(NotFinished, match="it is not due before"):  # the clock stands still: at once
            await count.await_result(later, timeout=3_600)


@pytest.mark.parametrize("waits_for_it", [False, True])
def test_a_job_that_succeeds_between_two_reads_has_not_failed(
    app: App, ping: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, waits_for_it: bool
) -> None:
    # contract: P1
    id, explain = ping.enqueue().id, type(app.jobs).explain

    def late(*args: Any, **options: Any) -> Any:
        with engine.begin() as conn:
            conn.execute(schema.job.update().values(state="succeeded", finished_at=schema.job.c.created_at))
        return explain(*args, **options)

    monkeypatch.setattr(type(app.jobs), "explain", late)
    assert (ping.wait_result(id, timeout=0) if waits_for_it else ping.result(id)) is None


def test_an_explanation_is_a_consistent_snapshot(app: App, ping: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: H4
    id, now = ping.enqueue().id, explaining.database_now

    def cancel_then_pause(*args: Any) -> Any:
        app.jobs.cancel(id)
        app.queues.pause("default")
        return now(*args)

    monkeypatch.setattr(explaining, "database_now", cancel_then_pause)
    assert app.jobs.explain(id).reason == "no_worker"  # it was never pending in a paused queue


@pytest.mark.rest
async def test_a_thousand_waiters_share_their_polls_and_one_connection(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: P1
    ids = [each.id for each in ping.enqueue_many([None] * 1_000)]
    own = app.databases["default"].engine()
    with statements(own) as sent:
        waiting = [asyncio.create_task(ping.await_result(id, timeout=60)) for id in ids]
        await wait_until_async(lambda: sent)
        waiting.pop().cancel()
        with engine.begin() as conn:
            conn.execute(schema.job.update().values(state="succeeded", finished_at=schema.job.c.created_at))
        assert await asyncio.gather(*waiting) == [None] * 999
    assert len(sent) < 500
    assert len(own.pool.opened_at) == 1


async def test_a_wait_outlasts_an_outage_until_its_timeout(app: App, ping: Any) -> None:
    # contract: P1
    id = ping.enqueue().id
    app.jobs.cancel(id)
    with failing(sa.Engine, lambda sent: "UNION ALL" in sent, lambda: DatabaseUnavailable("down"), 3):
        with pytest.raises(DatabaseUnavailable):
            await ping.await_result(id, timeout=0)
        with pytest.raises(JobFailed):
            await ping.await_result(id, timeout=BOUND)


def test_in_a_test_app_a_sync_wait_runs_what_is_due(case: TestApp, ping: Any) -> None:
    # contract: P1 X1
    assert ping.wait_result(ping.enqueue().id, timeout=60) is None
