"""The jobs of one enqueue start in the order of its calls (E13)."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.model.jobs.job import Call
from rowlock.store import schema
from rowlock.testing import TestApp
from support.call_options import FUTURE, SAMPLES
from support.databases import Database
from support.waiting import wait_until

pytestmark = [pytest.mark.sql, pytest.mark.citus]
PAGES = list(range(1, 13))
SHAPES = ["keys", "jobs", "keys and jobs", "some keys"]
shapes = pytest.mark.parametrize("shape", SHAPES)


class Report:
    """An application with one slot, and jobs whose names and keys don't sort as their calls do."""

    def __init__(self, app: App, engine: sa.Engine) -> None:
        self.app = app
        self.engine = engine
        self.ran: list[int] = []

        @app.job(name="write", max_attempts=1, timeout=30)
        def write(page: int) -> None:
            self.ran.append(page)

        @app.job(name="publish", max_attempts=1, timeout=30, dedupe_for="1h")
        def publish(page: int) -> None:
            self.ran.append(page)

        self.write = write
        self.publish = publish

    def calls(self, shape: str, prefix: str = "page", **options: Any) -> list[Call]:
        calls: list[Call] = []
        for page in PAGES:
            job = self.publish if "jobs" in shape and page % 3 == 0 else self.write
            has_key = page % 2 == 0 if shape == "some keys" else "keys" in shape
            calls.append(job.using(**options | {"key": f"{prefix}:{page}" if has_key else None}).prepare(page))
        return calls

    def enqueue(self, calls: list[Call], *, is_joined: bool) -> list[int]:
        with self.engine.begin() if is_joined else nullcontext() as conn:
            return [job.id for job in self.app.enqueue_many(calls, connection=conn)]

    def rows(self, ids: list[int]) -> list[Any]:
        """Return these jobs in the order of a claim."""
        job = schema.job.c
        with self.engine.connect() as conn:
            if conn.dialect.name == "postgresql":  # east of UTC, the last instant is in the year 10000
                conn.exec_driver_sql("SET LOCAL timezone = 'UTC'")
            return list(conn.execute(schema.job.select().where(job.id.in_(ids)).order_by(job.run_at, job.id)))


@pytest.fixture
def report(app_factory: Callable[..., App], database: Database, engine: sa.Engine) -> Report:
    settings = {"database": {"default": {"url": database.url}}, "job": {"workers": 1}}
    return Report(app_factory(JobGroup(), settings=settings), engine)


@pytest.fixture(params=["real clock", "test clock"])
def run(request: pytest.FixtureRequest, report: Report) -> Iterator[Callable[[], object]]:
    if request.param == "real clock":
        yield report.app.run_burst
    else:
        with TestApp(report.app, engine=report.engine) as t:
            yield t.drain


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rowlock.store.jobs.insert.CHUNK", 5)


@pytest.mark.parametrize("is_joined", [False, True])
def test_calls_run_in_their_order_and_between_other_enqueues(
    report: Report, run: Callable[[], object], is_joined: bool
) -> None:  # contract: E13
    for shape in SHAPES:
        report.write.enqueue(0)
        report.enqueue(report.calls(shape, shape), is_joined=is_joined)
        report.publish.enqueue(13)
    run()
    assert report.ran == [0, *PAGES, 13] * len(SHAPES)


def test_children_run_in_their_order(report: Report, run: Callable[[], object]) -> None:  # contract: E13
    @report.app.job(max_attempts=1, timeout=30)
    def export(ctx: Context) -> None:
        ctx.children("pages", [call for shape in SHAPES for call in report.calls(shape, shape)])

    export.enqueue()
    run()
    assert report.ran == PAGES * len(SHAPES)


def test_an_enqueue_between_steps_keeps_its_order(report: Report, run: Callable[[], object]) -> None:
    # contract: E13
    ids: list[list[int]] = []

    @report.app.job(max_attempts=1, timeout=30)
    def export(ctx: Context) -> None:
        ctx.step("begin", int)
        ids.append(report.enqueue(report.calls("keys and jobs"), is_joined=False))
        ctx.child("last", report.write.prepare(13))

    export.enqueue()
    run()
    run()
    assert report.ran == [*PAGES, 13]
    assert ids[0] == ids[1]


def test_the_jobs_of_a_batch_run_in_their_order(report: Report, run: Callable[[], object]) -> None:  # contract: E13
    with report.app.batch(then=report.write.prepare(13)) as batch:
        report.app.enqueue_many(report.calls("keys and jobs", batch=batch))
    run()
    assert report.ran[:12] == PAGES


def test_duplicates_leave_the_other_calls_in_order(report: Report, run: Callable[[], object]) -> None:
    # contract: E13, E4
    calls = report.calls("keys and jobs")
    [first] = report.enqueue(calls[4:5], is_joined=False)
    ids = report.enqueue([*calls, calls[1], calls[2]], is_joined=True)
    assert (ids[4], ids[12:]) == (first, ids[1:3])
    run()
    assert report.ran == [5, *(page for page in PAGES if page != 5)]


@shapes
@pytest.mark.parametrize("is_joined", [False, True])
def test_each_option_keeps_the_order_and_its_meaning(report: Report, shape: str, is_joined: bool) -> None:
    # contract: E13
    samples = {name: sample.options for name, sample in SAMPLES.items() if name not in ("key", "batch", "schema")}
    samples["past"] = {"run_at": datetime(2001, 1, 1, tzinfo=UTC)}
    samples["delay and expiry"] = {"delay": "2h", "expires": timedelta(hours=9)}
    for name, options in samples.items():
        if "debounce" in options and shape not in ("keys", "keys and jobs"):
            continue
        ids = report.enqueue(report.calls(shape, name, **options), is_joined=is_joined)
        rows = report.rows(ids)
        assert [row.id for row in rows] == ids, name
        alone = report.write.using(**options | {"key": name}).enqueue(0)
        [single] = report.rows([alone.id])
        for row in rows:
            assert abs(row.run_at - single.run_at) < timedelta(minutes=1), name
            assert row.expires_at == single.expires_at or abs(row.expires_at - single.expires_at) < timedelta(minutes=1)


def test_only_calls_with_the_same_time_are_moved(report: Report) -> None:  # contract: E13
    times = [FUTURE + timedelta(hours=2), FUTURE, FUTURE + timedelta(hours=1), *[datetime.max.replace(tzinfo=UTC)] * 2]
    calls = [report.write.using(key=f"{9 - page}", run_at=time).prepare(page) for page, time in enumerate(times)]
    calls += [report.publish.using(delay="1h").prepare(7), report.publish.prepare(8)]
    ids = report.enqueue(calls, is_joined=False)
    assert [report.rows([id])[0].run_at for id in ids[:5]] == times
    report.app.run_burst()
    assert report.ran == [8]


@pytest.mark.parametrize("is_joined", [False, True])
def test_debounced_calls_run_in_their_order(report: Report, is_joined: bool) -> None:  # contract: E13, E10
    report.enqueue(report.calls("keys and jobs", debounce="1h"), is_joined=is_joined)
    ids = report.enqueue(report.calls("keys and jobs", debounce="1ms"), is_joined=is_joined)
    wait_until(lambda: (report.app.run_burst(), len(report.ran) == len(ids))[1])
    assert report.ran == PAGES


def test_ordered_locks_keep_their_order_beside_keys(report: Report, run: Callable[[], object]) -> None:
    # contract: E13, F7
    @report.app.job(name="apply", max_attempts=1, timeout=30, lock="account", ordered=True)
    def apply(event: int) -> None:
        report.ran.append(event)

    pairs = zip(report.calls("keys and jobs"), (apply.prepare(-page) for page in PAGES), strict=True)
    report.enqueue([call for pair in pairs for call in pair], is_joined=False)
    run()
    assert [each for each in report.ran if each > 0] == PAGES
    assert [-each for each in report.ran if each < 0] == PAGES


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E13: SQLite has one writer")
@pytest.mark.parametrize("is_joined", [True, False])
def test_opposite_orders_dont_deadlock(report: Report, is_joined: bool) -> None:  # contract: E13, E4
    both = threading.Barrier(2)

    def request(calls: list[Call]) -> list[int]:
        both.wait(30)
        return report.enqueue(calls, is_joined=is_joined)

    with ThreadPoolExecutor(2) as pool:
        for number in range(5):
            calls = [call for part in range(6) for call in report.calls("keys and jobs", f"{number}:{part}")]
            forwards, backwards = pool.map(request, [calls, calls[::-1]])
            assert forwards == backwards[::-1]
            assert len(set(forwards)) == len(calls)


def test_sorted_lists_with_one_run_at_follow_each_other(report: Report) -> None:
    write = report.write.using(run_at=FUTURE)
    ids: list[int] = []
    for pages in ([1, 2, 3], [4, 5, 6]):
        ids += report.enqueue([write.using(key=f"page:{page}").prepare(page) for page in pages], is_joined=False)
    ids.append(report.publish.using(run_at=FUTURE).enqueue(7).id)
    assert [row.id for row in report.rows(ids)] == ids
