"""Every job's insert runs the features' hook `enqueue_writes`, whoever creates the job (E9)."""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import sqlalchemy as sa

import rowlock
from rowlock import App, Context, Dead, JobGroup
from rowlock.model.jobs.enqueue_options import Enqueued, EnqueueRequest
from rowlock.store import schema
from rowlock.store.feature import NewJobs, StoreFeature
from rowlock.store.sql_context import SqlContext
from rowlock.testing import TestApp


class Probe(StoreFeature):
    """A feature that notes the jobs that were created between its two calls."""

    name = "probe"

    def __init__(self) -> None:
        self.created: list[int] = []

    def enqueue_writes(self, db: SqlContext, jobs: NewJobs) -> Probe:
        return self

    def before_insert(self, conn: sa.Connection) -> None:
        self._before = set(conn.scalars(sa.select(schema.job.c.id)))

    def after_insert(self, conn: sa.Connection, jobs: Sequence[tuple[EnqueueRequest, Enqueued]]) -> None:
        self.created += [job.id for _, job in jobs if job.id not in self._before]


def test_a_feature_sees_every_way_to_create_a_job(
    app_factory: Callable[..., App], jobs: JobGroup, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: E9
    ran, probe = list[str](), Probe()

    @jobs.job(name="note", max_attempts=1, timeout=30)
    def note(way: str) -> None:
        ran.append(way)
        if way == "debounced":
            note.using(key="k", debounce=1).enqueue("successor")

    @jobs.job(name="tick", max_attempts=1, timeout=30, schedule="@hourly")
    def tick() -> None:
        ran.append("declared schedule")

    @jobs.job(name="saga", max_attempts=1, timeout=30)
    def saga(ctx: Context) -> Dead:
        if ctx.run_number == 1:
            ctx.continue_as_new()  # keeps its row
        ctx.add_compensation("undo", note.prepare("compensation"))
        ctx.child("child", note.prepare("child"))
        return Dead("no")

    with TestApp(app_factory(jobs), engine=engine, allow_failures=True) as t:
        db = t._test_databases["default"]
        monkeypatch.setattr(db, "features", (*db.features, probe))
        first = note.enqueue("plain")
        with engine.begin() as conn:
            note.using(conn).enqueue("joined")
        t.app.enqueue_many([note.prepare("many"), saga.prepare()])
        with t.app.batch(then=note.prepare("callback")) as batch:
            note.using(batch=batch).enqueue("member")
        with t.app.batch(then=note.prepare("empty batch")):
            pass
        note.using(key="k", debounce=1).enqueue("debounced")
        t.app.schedules.put("stored", note.prepare("stored schedule"), "@hourly")
        t.app.schedules.run("stored")
        t.drain()
        t.jobs.rerun(first.id)
        for _ in range(2):
            t.advance(minutes=30)
            t.drain()

        assert sorted(ran) == sorted(
            [
                *("plain", "plain", "joined", "many", "member", "callback", "empty batch", "debounced", "successor"),
                *("declared schedule", "stored schedule", "stored schedule", "child", "compensation"),
            ]
        )
        assert sorted(probe.created) == sorted(job.id for job in t.jobs.list().items)


def test_only_the_module_that_runs_the_hook_inserts_jobs() -> None:
    sources = Path(rowlock.__file__).parent
    users = [path for path in sources.rglob("*.py") if "Insertion(" in path.read_text(encoding="utf-8")]
    assert users == [sources / "store" / "jobs" / "enqueue.py"]
