"""No page reads more rows because the jobs have more step names, locks, steps, parents or errors (D8)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.engine.cursor import CursorFetchStrategy

from rowlock import App, JobGroup
from rowlock.model.problems import ProblemKind
from rowlock.store import schema
from rowlock.store.workers import write_alive
from rowlock.worker.process.endpoint.backlog import Backlog
from support.jobtable import JobTable
from support.visitor import Visitor, by_name

LISTS = ("jobs", "failures", "workflows", "charts", "batches", "queues", "schedules", "limits", "workers", "audit")
PAGES = ("/", "/batches/1", *(f"/{name}" for name in LISTS))
EACH = 220
"""More than any list shows."""


def grow(table: JobTable, engine: sa.Engine, shared: int, start: int) -> None:
    """Add jobs with names and errors of their own, and give the job `shared` more of everything."""
    at, numbers = table.now() - timedelta(hours=1), range(start, start + EACH)
    step = {"number": 0, "value": "null", "started_at": at, "saved_at": at, "batch": None, "status": "done"}
    wait_list = {"queue": "default", "job": "a", "fingerprint": "f", "opens_at": at}
    parents = table.add(EACH, claimed_at=at, hold="children", wait_key="held", run_at=None)
    locked, limited, dead = table.add(EACH, run_at=at), table.add(EACH, run_at=at), table.dead(EACH)
    rows: dict[sa.Table, list[dict[str, Any]]] = {}
    for n, parent, *parked in zip(numbers, parents, locked, limited, strict=True):
        for each, row in [
            (
                schema.step,
                step | {"job_id": parent, "name": f"{n}", "kind": "children", "status": "waiting", "batch": n},
            ),
            (schema.step, step | {"job_id": shared, "name": f"{n}", "kind": "step"}),
            (schema.step, step | {"job_id": shared, "name": f"{n}", "kind": "published"}),
            (schema.batch, {"id": n, "job": "", "request": "", "created_at": at, "parent": parent}),
            (schema.attempt, {"job_id": shared, "attempt": 1, "ended_at": at, "outcome": "failed"}),
            (schema.batch_job, {"batch": n, "job_id": shared}),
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
        conn.execute(schema.batch_job.insert(), [{"batch": 1, "job_id": id} for id in dead])


@pytest.mark.sql
@pytest.mark.rest
def test_twice_the_data_is_read_in_as_many_rows(  # contract: D8
    app_factory: Callable[..., App], jobs: JobGroup, database: Any, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, fetched = app_factory(jobs), list[Any]()
    fetchall, fetchone = CursorFetchStrategy.fetchall, CursorFetchStrategy.fetchone

    def counted(rows: Any) -> Any:
        fetched.extend(rows)
        return rows

    monkeypatch.setattr(CursorFetchStrategy, "fetchall", lambda *args: counted(fetchall(*args)))
    monkeypatch.setattr(CursorFetchStrategy, "fetchone", lambda *args: counted([fetchone(*args)])[0])

    def rows_of(read: Callable[..., object], *args: str) -> int:
        fetched.clear()
        read(*args)
        return len(fetched)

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
            rounds[-1] |= {"status": rows_of(app.status), "metrics": rows_of(Backlog(app)._count)}

    assert all(rounds[1].values())
    assert {name: (rounds[0][name], rows) for name, rows in rounds[1].items() if rows > rounds[0][name] + 10} == {}
    counts = {each.kind: each.count for each in app.status().problems}
    assert counts[ProblemKind.STUCK_WAIT] == counts[ProblemKind.FULL_LIMIT] == counts[ProblemKind.DEAD] == 2 * EACH
    assert counts[ProblemKind.HELD_LOCK] == 1
    assert f"50 of {2 * EACH} jobs" in ada.text("/workflows")
    page = ada.text(f"/jobs/{shared}")
    assert page.count("Only ") == 4  # steps, values, signals and attempts
    assert page.count("and more") == 3  # parents, batches, and the open batches
