"""Workers announce the jobs they know, and block jobs that no worker knows (S7, S4)."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup, State
from rowlock.store import schema
from rowlock.store.jobs.known_jobs import announce, block_unknown
from rowlock.store.types.versions import JobVersion
from support.jobtable import FINGERPRINT, JobTable
from support.signatures import taking
from support.waiting import wait_until

HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Letter:
    to: str


@dataclass(frozen=True)
class LongLetter:
    to: str
    text: str


def settings(url: str, **job: Any) -> dict[str, Any]:
    job = {"poll_ms": 20, **job}
    return {"database": {"default": {"url": url}}, "runtime": {"mode": "worker"}, "job": job}


def post(input: type = Letter, *, name: str = "post", **options: Any) -> JobGroup:
    jobs = JobGroup()

    def handler(letter: Any) -> None:
        pass

    handler.__annotations__["letter"] = input
    jobs.job(name=name, max_attempts=3, timeout=5, **options)(handler)
    return jobs


def announced(app: App) -> dict[str, Any]:
    with app.databases["default"].engine().connect() as connection:
        rows = connection.execute(sa.select(schema.known_job.c.job, schema.known_job.c.announced_at))
        return {row.job: row.announced_at for row in rows}


@pytest.mark.sql
def test_a_worker_announces_its_names_and_its_declared_jobs(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: S7, J8
    jobs = post(aliases=("mail",))
    jobs.declare("media.render", signature=taking(Letter), max_attempts=1, timeout=1)
    app = app_factory(jobs, settings=settings(database_url))
    with app.worker_thread():
        wait_until(lambda: set(announced(app)) == {"post", "mail", "media.render"})


def test_an_announcement_is_renewed_before_it_expires(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: S7
    app = app_factory(post(), settings=settings(database_url, unknown_ms=300))
    with app.worker_thread():
        first = wait_until(lambda: announced(app).get("post"))
        wait_until(lambda: announced(app)["post"] > first)


def test_jobs_known_to_another_version_are_left_alone(
    app_factory: Callable[..., App], database_url: str
) -> None:  # contract: S7
    old = app_factory(post(), settings=settings(database_url, unknown_ms=60_000))
    new_jobs = post(LongLetter)
    new = app_factory(new_jobs, settings=settings(database_url))
    roster_pairs = {JobVersion("post", new_jobs.jobs[0]._definition.parameters.fingerprint)}
    new.databases["default"].run(announce, roster_pairs)
    theirs = new_jobs.jobs[0].enqueue(LongLetter("a", "b"))
    with old.worker_thread():
        ours = old.declared_jobs["post"].enqueue(Letter("a"))
        wait_until(lambda: old.jobs.get(ours.id).state is State.SUCCEEDED)
    left = old.jobs.get(theirs.id)
    assert (left.state, left.attempt, left.category) == (State.PENDING, 0, None)


@pytest.mark.parametrize(
    ("name", "category"), [("post", "schema_mismatch"), ("telegram", "unknown_job")], ids=["input", "name"]
)
def test_a_zero_window_blocks_unknown_jobs_immediately(
    app_factory: Callable[..., App], database_url: str, name: str, category: str
) -> None:  # contract: S7, S4
    app = app_factory(post(), settings=settings(database_url, unknown_ms=0))
    other_jobs = post(LongLetter, name=name)
    app_factory(other_jobs, settings=settings(database_url))
    theirs = other_jobs.jobs[0].using(key="k").enqueue(LongLetter("a", "b"))
    later = other_jobs.jobs[0].using(delay=60).enqueue(LongLetter("a", "b"))
    with app.worker_thread():
        wait_until(lambda: app.jobs.get(theirs.id).state is State.BLOCKED)
        behind = app.declared_jobs["post"].enqueue(Letter("a"))
        wait_until(lambda: app.jobs.get(behind.id).state is State.SUCCEEDED)
    record = app.jobs.get(theirs.id)
    assert (record.category, record.attempt, record.key) == (category, 0, "k")
    assert app.jobs.get(later.id).state is State.PENDING


def test_an_unknown_job_name_logs_one_warning(
    app_factory: Callable[..., App], database_url: str, caplog: pytest.LogCaptureFixture
) -> None:  # contract: S7
    app = app_factory(post(), settings=settings(database_url, unknown_ms=90))
    other_jobs = post(name="old.name")
    app_factory(other_jobs, settings=settings(database_url))
    other_jobs.jobs[0].enqueue_many(
        [other_jobs.jobs[0].using(delay=timedelta(hours=1)).prepare(Letter("a")) for _ in range(5)]
    )
    with caplog.at_level(logging.WARNING, "rowlock"), app.worker_thread():
        first = wait_until(lambda: announced(app).get("post"))
        wait_until(lambda: announced(app)["post"] > first)
        second = announced(app)["post"]
        wait_until(lambda: announced(app)["post"] > second)
    said = [record.getMessage() for record in caplog.records if "old.name" in record.getMessage()]
    assert len(said) == 1
    assert app.jobs.list(state="pending").items[0].attempt == 0


def test_a_version_is_unknown_only_after_a_full_window_unannounced(database: Any) -> None:  # contract: S7
    with JobTable(database) as table:
        ours, theirs = JobVersion("ours", FINGERPRINT), JobVersion("theirs", FINGERPRINT)
        [id_] = table.add(job="theirs")
        table.db.run(announce, {theirs})
        table.clock.move(hours=1)
        assert table.db.run(block_unknown, {ours}, HOUR_MS) == []
        table.clock.move(seconds=1)
        assert [found.id for found in table.db.run(block_unknown, {ours}, HOUR_MS)] == [id_]


def test_an_unknown_job_waits_a_full_window(database: Any) -> None:  # contract: S7
    with JobTable(database) as table:
        [id_] = table.add(job="theirs", run_at=table.now() - timedelta(minutes=59))
        assert table.db.run(block_unknown, {JobVersion("ours", FINGERPRINT)}, HOUR_MS) == []
        table.clock.move(minutes=1)
        assert [found.id for found in table.db.run(block_unknown, {JobVersion("ours", FINGERPRINT)}, HOUR_MS)] == [id_]


def test_a_backlog_does_not_block_known_jobs(database: Any) -> None:  # contract: S7
    with JobTable(database) as table:
        table.add(300, job="theirs", run_at=table.now() - timedelta(days=9))
        table.db.run(announce, {JobVersion("theirs", FINGERPRINT)})
        assert table.db.run(block_unknown, {JobVersion("ours", FINGERPRINT)}, HOUR_MS) == []
