"""No page reads more rows because the jobs have more queues, names, locks, steps, parents or errors (D8)."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.engine.cursor import CursorFetchStrategy

from rowlock import App, JobGroup
from rowlock.admin.diagnosis import MAX_PROBED
from rowlock.model.admin.problems import ProblemKind
from rowlock.store import history, schema
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.types.versions import JobVersion
from rowlock.store.workers import write_alive
from rowlock.testing import TestApp
from rowlock.web import status_cache
from rowlock.worker.process.endpoint.backlog import Backlog
from support.jobtable import JobTable, with_end
from support.tenants import Shop
from support.visitor import Visitor, by_name

LISTS = ("jobs", "failures", "workflows", "charts", "batches", "queues", "schedules", "limits", "workers", "audit")
PAGES = ("/", "/batches/1", *(f"/{name}" for name in LISTS))
EACH = 220
"""More than any list shows."""


def grow(table: JobTable, engine: sa.Engine, shared: int, start: int) -> None:
    """Add jobs with names and errors of their own, and give the job `shared` more of everything."""
    at, numbers = table.now() - timedelta(hours=1), range(start, start + EACH)
    step = {"number": 0, "value": "null", "started_at": at, "saved_at": at, "batch_id": None, "status": "done"}
    wait_list = {"queue": "default", "job": "a", "fingerprint": "f", "opens_at": at}
    parents = table.add(EACH, claimed_at=at, hold="children", wait_key="held", run_at=None)
    locked, limited, dead = table.add(EACH, run_at=at), table.add(EACH, run_at=at), table.dead(EACH)
    rows: dict[sa.Table, list[dict[str, Any]]] = {}
    for n, parent, *parked in zip(numbers, parents, locked, limited, strict=True):
        for each, row in [
            (
                schema.step,
                step | {"job_id": parent, "name": f"{n}", "kind": "children", "status": "waiting", "batch_id": n},
            ),
            (schema.step, step | {"job_id": shared, "name": f"{n}", "kind": "step"}),
            (schema.step, step | {"job_id": shared, "name": f"{n}", "kind": "published"}),
            (schema.batch, {"id": n, "job": "", "request": "", "created_at": at, "parent_id": parent}),
            (schema.attempt, {"job_id": shared, "attempt": 1, "ended_at": at, "outcome": "failed"}),
            (schema.batch_job, {"batch_id": n, "job_id": shared}),
            (schema.signal, {"job_id": shared, "name": f"{n}", "status": "new", "value": "1", "sent_at": at}),
            (schema.wait_list, wait_list | {"wait_key": f"{parked[0]}", "lock_name": f"{n}", "limit_name": None}),
            (schema.wait_list, wait_list | {"wait_key": f"{parked[1]}", "lock_name": None, "limit_name": f"api:{n}"}),
        ]:
            rows.setdefault(each, []).append(row)
    job, own = schema.job.c, sa.cast(schema.job.c.id, sa.String(32))
    with engine.begin() as conn:
        for each, values in rows.items():
            conn.execute(each.insert(), values)
        conn.execute(schema.job.update().where(job.id.in_(locked + limited)).values(wait_key=own))
        conn.execute(schema.job.update().where(job.id.in_(dead)).values(error_summary=own))
        conn.execute(schema.batch_job.insert(), [{"batch_id": 1, "job_id": id} for id in dead])


@pytest.fixture
def rows_of(monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Return a function that makes a call, and counts the rows that it fetches. A statement counts as one more."""
    fetched = list[Any]()
    fetchall, fetchone = CursorFetchStrategy.fetchall, CursorFetchStrategy.fetchone

    def counted(rows: Any) -> Any:
        fetched.extend([None, *rows])
        return rows

    monkeypatch.setattr(CursorFetchStrategy, "fetchall", lambda *args: counted(fetchall(*args)))
    monkeypatch.setattr(CursorFetchStrategy, "fetchone", lambda *args: counted([fetchone(*args)])[0])

    def count(read: Callable[..., object], *args: str) -> int:
        fetched.clear()
        read(*args)
        return len(fetched)

    return count


@pytest.mark.sql
@pytest.mark.rest
def test_twice_the_data_is_read_in_as_many_rows(  # contract: D8
    app_factory: Callable[..., App], jobs: JobGroup, database: Any, engine: sa.Engine, rows_of: Callable[..., int]
) -> None:
    app = app_factory(jobs)
    ada = Visitor(app.dashboard(authorize=by_name))
    with JobTable(database, real_time=True) as table:
        [shared] = table.dead(state="blocked", error_category="unknown_job")
        table.running(lock_name="1", lease=timedelta(hours=1))
        table.change(shared + 1, claimed_at=table.now() - timedelta(hours=1))
        table.db.run(write_alive, "worker", "1", {"default": 4})
        rounds: list[dict[str, int]] = []
        for start in (1, 1 + EACH):
            grow(table, engine, shared, start)
            rounds.append({path: rows_of(ada.text, path) for path in (*PAGES, f"/jobs/{shared}")})
            rounds[-1] |= {"status": rows_of(app.status), "metrics": rows_of(Backlog(app)._count, "default")}

    assert all(rounds[1].values())
    assert {name: (rounds[0][name], rows) for name, rows in rounds[1].items() if rows > rounds[0][name] + 10} == {}
    counts = {each.kind: each.count for each in app.status().problems}
    assert counts[ProblemKind.STUCK_WAIT] == counts[ProblemKind.FULL_LIMIT] == counts[ProblemKind.DEAD] == 2 * EACH
    assert counts[ProblemKind.HELD_LOCK] == 1
    assert f"50 of {2 * EACH} jobs" in ada.text("/workflows")
    page = ada.text(f"/jobs/{shared}")
    assert page.count("Only ") == 4  # steps, values, signals and attempts
    assert page.count("and more") == 3  # parents, batches, and the open batches


def add_names(table: JobTable, engine: sa.Engine, numbers: range) -> None:
    """Add a queue, a paused queue, a job name and an exception class for each number. Higher numbers are younger."""
    now = table.now()
    at = now - timedelta(hours=1)
    job = {"fingerprint": "f", "payload": "{}", "max_attempts": 5, "timeout_ms": 1_000, "created_at": at}
    table.add_rows(
        [
            job | {"job": f"job-{n:04}", "queue": f"q-{n:04}", "wait_key": f"{n}", "run_at": at + timedelta(seconds=n)}
            for n in numbers
        ]
    )
    dead = job | {"state": "dead", "run_at": at, "claimed_at": at, "error_category": "failed"}
    ids = table.add_rows([dead | {"job": f"job-{n:04}", "error_class": f"E{n}"} for n in numbers])
    step = {"name": "s", "kind": "step", "number": 0, "status": "done", "value": "1", "started_at": at, "saved_at": at}
    wait_list = {"job": "a", "fingerprint": "f", "opens_at": at, "limit_name": "api"}
    with engine.begin() as conn:
        conn.execute(schema.step.insert(), [step | {"job_id": id} for id in ids])
        lists = [wait_list | {"queue": f"q-{n:04}", "wait_key": f"{n}"} for n in numbers]
        conn.execute(schema.wait_list.insert(), lists)
        conn.execute(schema.pause.insert(), [{"queue": f"paused-{n}", "paused_at": at} for n in numbers[:5]])
    table.db.run(history.add_counters, {(f"q-{n:04}", "a"): history.Counters(succeeded=1) for n in numbers})


@pytest.mark.sql
@pytest.mark.rest
def test_pages_keep_the_important_queues_and_failures_and_count_all(  # contract: D8
    app_factory: Callable[..., App], jobs: JobGroup, database: Any, engine: sa.Engine, rows_of: Callable[..., int]
) -> None:
    app, total = app_factory(jobs), 2 * EACH
    paths = ("/", "/jobs?queue=q-0001", *(f"/{name}" for name in LISTS))
    ada = Visitor(app.dashboard(authorize=by_name))
    with JobTable(database, real_time=True) as table:
        table.db.run(write_alive, "worker", "1", {f"q-{n:04}": 1 for n in range(0, total, 8)})
        table.add(3, queue="z-largest")
        table.dead(3, job="z-frequent", finished_at=table.now() - timedelta(days=1))
        rounds: list[dict[str, int]] = []
        for start in (0, EACH):
            add_names(table, engine, range(start, start + EACH))
            rounds.append({path: rows_of(ada.text, path) for path in paths})
        table.add(queue="z-oldest", run_at=table.now() - timedelta(days=1))
    assert {path: (rounds[0][path], rows) for path, rows in rounds[1].items() if rows > rounds[0][path] + 20} == {}

    last, overview, queues = f"q-{total - 1:04}", ada.text("/"), ada.text("/queues")
    for page in (overview, queues):
        assert [name in page for name in ("z-largest", "z-oldest", "paused-0", last, "\0")] == [1, 1, 1, 0, 0]
        assert "Only " in page
    assert f"Due {total + 4} " in overview
    assert f"Dead or blocked {total + 3} " in overview
    assert f"{total} jobs waiting" in ada.text("/limits")
    assert f"{last} no worker 1 0 " in ada.text(f"/queues?name={last}")
    assert "Resume" in ada.text("/queues?name=paused-0")
    assert "Due 1 " in ada.text(f"/jobs?queue={last}")
    assert f"Due {total + 4} " in ada.text("/jobs")
    failures = ada.text("/failures")
    assert [each in failures for each in ("z-frequent", f"of {total + 3} jobs", "\0")] == [1, 1, 0]
    assert f"Succeeded {total} " in ada.text("/charts")
    assert all("Only " in ada.text(path) for path in ("/charts", "/workflows"))

    assert last in {each.queue for each in app.status().problems}
    assert last in {each.name for each in app.queues.list()}
    assert last in ada.get("/metrics").text


@pytest.mark.sql
@pytest.mark.rest
def test_a_filter_in_a_backlog_doesnt_fetch_each_id(  # contract: D5
    app_factory: Callable[..., App], jobs: JobGroup, table: JobTable, rows_of: Callable[..., int]
) -> None:
    app = app_factory(jobs)
    table.add(key="rare")
    table.add(2_500)
    pages: list[Any] = []
    assert rows_of(lambda: pages.append(app.jobs.list(state="due", key="rare", timeout=600))) < 50
    assert [each.key for each in pages[0].items] == ["rare"]


@pytest.mark.rest
def test_declarations_and_workers_dont_make_a_page_longer(  # contract: D8
    app_factory: Callable[..., App], jobs: JobGroup, database: Any, engine: sa.Engine
) -> None:
    app, names = app_factory(jobs), [f"name-{n:03}" for n in range(EACH)]
    for name in names:
        app.queue(name)
    with JobTable(database, real_time=True) as table, engine.begin() as conn:
        table.add(queue=names[-1])
        now = table.now()
        worker = {"pid_namespace": "", "version": "1", "queues": "{}", "started_at": now, "seen_at": now}
        conn.execute(schema.worker.insert(), [worker | {"name": name} for name in names[:-1]])
        conn.execute(schema.worker.insert(), worker | {"name": names[-1], "seen_at": now - timedelta(minutes=10)})
        conn.execute(schema.limit.insert(), [{"name": name, "concurrency": 1} for name in names])
    app.limits.set(names[-1], concurrency=2)
    ada = Visitor(app.dashboard(authorize=by_name))
    for path in ("/queues", "/limits", "/workers"):
        page = ada.text(path)
        assert (names[-1] in page, names[MAX_ROWS] in page, "Only " in page) == (True, False, True), path


def fill(t: TestApp, database: str, served: Sequence[str], queues: Sequence[str], **columns: Any) -> None:
    """Add a live worker for the `served` queues, and a job to each of the `queues`."""
    at, db = t.now - timedelta(minutes=2), t._test_databases[database]
    job = {"job": "shop.charge", "fingerprint": "f", "payload": "{}", "max_attempts": 1, "timeout_ms": 1_000}
    rows = [with_end(job | {"queue": name, "created_at": at, "run_at": at} | columns, at) for name in queues]
    db.run(write_alive, "worker", "1", dict.fromkeys(served, 1))
    db.run(announce, {JobVersion("shop.charge", "f")})
    with t.engine(database).begin() as conn:
        conn.execute(schema.job.insert(), rows)


@pytest.mark.rest
def test_lists_that_each_schema_cuts_differently_have_the_right_totals() -> None:  # contract: D8
    app, names = Shop(["acme", "globex"]).app, [f"q-{n:03}" for n in range(EACH + 30)]
    with TestApp(app) as t:
        for database, own in (("default", names[-1:]), ("default.acme", names[:EACH]), ("default.globex", names[30:])):
            fill(t, database, names, own)
            fill(t, database, names, own, run_at=t.now + timedelta(hours=1))
            fill(t, database, names, own, state="dead", error_category="failed")
            with t.engine(database).begin() as conn:
                conn.execute(schema.job.update().where(schema.job.c.state == "dead").values(job=schema.job.c.queue))
        ada, total = Visitor(app.dashboard(authorize=by_name)), 2 * EACH + 1
        overview = ada.text("/")
        assert all(each in overview for each in (f"Due {total} ", f"{total} scheduled", f"Dead or blocked {total} "))
        assert f"Due {total} " in ada.text("/jobs")
        assert f"of {total} jobs" in ada.text("/failures")


@pytest.mark.rest
@pytest.mark.parametrize(
    ("busy", "path", "is_well"),
    [
        (MAX_PROBED, "/", True),
        (MAX_PROBED + 1, "/", False),
        (MAX_ROWS, "/", False),
        (MAX_ROWS, "/in/default.acme/", False),
    ],
)
def test_all_is_well_only_if_each_queue_was_checked(  # contract: D8
    monkeypatch: pytest.MonkeyPatch, busy: int, path: str, is_well: bool
) -> None:
    monkeypatch.setattr(status_cache, "WAIT_S", 600)
    app, served = Shop(["acme"]).app, [f"q-{n:03}" for n in range(busy)]
    with TestApp(app) as t:
        fill(t, "default", served, served[:1], run_at=t.now)
        fill(t, "default.acme", served, served, run_at=t.now - timedelta(seconds=2))
        if busy == MAX_ROWS:
            fill(t, "default.acme", served, ["unserved"], run_at=t.now - timedelta(seconds=1))
            assert [each.queue for each in app.status().problems if each.needs_attention] == ["unserved"]
        page = Visitor(app.dashboard(authorize=by_name)).text(path)
    assert ("All is well" in page, "status checks all" in page) == (is_well, not is_well)
