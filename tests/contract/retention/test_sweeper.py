"""The sweeper: one at a time, in batches, resuming after failures and reclaiming space (N3, N8-N10)."""

import asyncio
import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import OperationalError

from rowlock import App, JobGroup, Lifecycle, Retention
from rowlock.features.retention import sweep, sweep_lease, sweeper
from rowlock.store import schema
from rowlock.store.connections.database import Database as Store
from rowlock.types import SweepReport
from rowlock.worker.monitoring.events import EventEmitter
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import Outage, ServiceHealth
from rowlock.worker.runtime import fault_points
from support.databases import Database
from support.jobtable import JobTable
from support.races import Blocker
from support.rows import count, insert
from support.waiting import wait_until, wait_until_async

DAY, HOUR = timedelta(days=1), timedelta(hours=1)
EVERY = sweeper.SWEEP_INTERVAL
NUMBERS = {
    "sqlite": "(WITH RECURSIVE g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g WHERE i < {n}) SELECT i FROM g) AS g",
    "postgresql": "generate_series(1, {n}) AS g(i)",
    "mysql": "JSON_TABLE(CONCAT('[', REPEAT('0,', {n} - 1), '0]'), '$[*]' COLUMNS (i FOR ORDINALITY)) AS g",
    "mariadb": "(SELECT seq AS i FROM seq_1_to_{n}) AS g",
}


def backlog(engine: sa.Engine, number: int, state: str = "succeeded", payload: str = "{}") -> None:
    """Insert jobs that finished long ago, with plain SQL."""
    past = "'2020-01-01 00:00:00.000000'"
    statement = (
        "INSERT INTO rowlock_job (job, fingerprint, payload, queue, state, run_at, max_attempts, timeout_ms, token,"
        f" created_at, finished_at, attempt) SELECT 'a', '{'f' * 64}', '{payload}', 'default', '{state}', {past}, 3,"
        f" 1000, 't', {past}, {past}, 1 FROM {NUMBERS[engine.dialect.name].format(n=number)}"
    )
    with engine.begin() as conn:
        conn.exec_driver_sql(statement)


def made(app: App, name: str = "default", *, paced: bool = False) -> sweeper.Sweeper:
    """A sweeper as a worker has one; `paced`: it also pauses."""
    events, db = EventEmitter(app._hooks), app.databases[name]
    return sweeper.Sweeper(app, db, ServiceHealth(Outage(db, events), Health().beat("sweeper")), events, paced=paced)


def run(app: App, name: str = "default", *, paced: bool = False) -> SweepReport | None:
    async def once() -> SweepReport | None:
        try:
            return await made(app, name, paced=paced).sweep()
        finally:
            await app.aclose()

    return asyncio.run(once())


# --- whose turn it is -------------------------------------------------------------------------------------------------


def take(table: JobTable, token: str, db: Store | None = None, *, early: bool = False) -> sweep_lease.SweepLease | None:
    return (db or table.db).run(sweep_lease.take, token, EVERY, early=early)


def test_one_worker_sweeps_per_hour(frozen_table: JobTable) -> None:
    # contract: N3
    other = frozen_table.another()
    first = take(frozen_table, "one")
    assert first is not None
    assert take(frozen_table, "two", other) is None
    assert take(frozen_table, "two", other, early=True) is None
    assert take(frozen_table, "one") is not None  # the holder can take its lease again, as after a failure
    frozen_table.db.run(sweep_lease.release, replace(first, position={"t#0": "2020"}), EVERY)
    assert take(frozen_table, "two", other) is None
    assert other.run(sweep_lease.peek, EVERY)[0] == EVERY.total_seconds()
    frozen_table.clock.move(hours=1)
    assert other.run(sweep_lease.peek, EVERY)[0] == 0
    second = take(frozen_table, "two", other)
    assert second is not None
    assert second.position == {"t#0": "2020"}


def test_a_killed_sweepers_lease_expires(frozen_table: JobTable) -> None:
    # contract: N3
    killed = take(frozen_table, "killed")
    assert killed is not None
    frozen_table.clock.move(seconds=sweep_lease.LEASE.total_seconds() - 1)
    assert take(frozen_table, "two") is None
    frozen_table.db.run(sweep_lease.renew, killed)
    frozen_table.clock.move(seconds=2)
    assert take(frozen_table, "two") is None
    frozen_table.clock.move(seconds=sweep_lease.LEASE.total_seconds())
    assert take(frozen_table, "two") is not None
    with pytest.raises(sweep_lease.SweepLeaseLost):
        frozen_table.db.run(sweep_lease.renew, killed)
    frozen_table.db.run(sweep_lease.release, killed, EVERY)  # has no effect, since "two" holds the lease
    assert frozen_table.db.run(sweep_lease.peek, EVERY)[0] > 0


def test_a_wrong_clock_does_not_block_later_sweeps(frozen_table: JobTable) -> None:
    # contract: N3
    frozen_table.clock.move(days=3_650)
    ahead = take(frozen_table, "ahead")
    assert ahead is not None
    frozen_table.clock.time -= timedelta(days=3_650)
    assert frozen_table.db.run(sweep_lease.peek, EVERY)[0] == 0
    second = take(frozen_table, "two")
    assert second is not None
    frozen_table.clock.time += timedelta(days=3_650)
    frozen_table.db.run(sweep_lease.release, second, EVERY)
    frozen_table.clock.time -= timedelta(days=3_650)
    assert frozen_table.db.run(sweep_lease.peek, EVERY)[0] == 0
    assert take(frozen_table, "three") is not None


def test_a_corrupt_sweep_position_is_tolerated(frozen_table: JobTable) -> None:
    # contract: N3
    first = take(frozen_table, "one")
    assert first is not None
    frozen_table.db.run(sweep_lease.release, first, timedelta(0))
    for text in ("nonsense", "[1]", "[" * 9_999, "null"):
        with frozen_table.db.engine().connect() as conn:
            conn.execute(schema.sweep.update().values(position=text))
        again = take(frozen_table, "one", early=True)
        assert again is not None
        assert again.position == {}


# --- in bounded pieces ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [5_000, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.timeout(300)])])
@pytest.mark.rest
def test_a_paced_sweep_deletes_a_backlog(app: App, engine: sa.Engine, number: int) -> None:
    # contract: N3
    backlog(engine, number)
    backlog(engine, 100, "dead")
    begun = time.monotonic()
    swept, finished = 0, False
    while not finished:
        report = run(app, paced=True)
        assert report is not None
        swept, finished = swept + report.swept, report.finished
    assert swept == number
    assert count(engine, schema.job) == 100
    assert number / (time.monotonic() - begun) >= 100  # ten times looser than the contract's rate


def test_a_timed_out_sweep_resumes_at_its_position(
    app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N3, N6
    message = sa.Table(
        "message",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("created_at", sa.DateTime, index=True),
    )
    message.create(engine)
    insert(engine, message, [{"id": n, "created_at": datetime_of(n)} for n in range(1, 1_201)])
    app.lifecycle(message, Lifecycle("transient", retention=Retention("7d")))
    asked: list[int] = []

    @app.retention_guard(message)
    def never(rows: Sequence[Any]) -> list[Any]:
        asked.extend(row.id for row in rows)
        monkeypatch.setattr(sweep, "monotonic", lambda: time.monotonic() + 3_600)  # the time is used up
        return []

    for finished in (False, False, True):
        monkeypatch.setattr(sweep, "monotonic", time.monotonic)
        report = run(app)
        assert report is not None
        assert report.finished == finished
    assert sorted(set(asked)) == list(range(1, 1_201))  # vetoed rows didn't hide the rows behind them
    assert len(asked) <= 1_200 + 3


def datetime_of(number: int) -> datetime:
    return datetime(2020, 1, 1, tzinfo=UTC).replace(tzinfo=None) + timedelta(seconds=number)


@pytest.mark.rest
def test_a_large_table_does_not_keep_a_small_one_waiting(
    app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N3
    backlog(engine, 5_100)
    small = sa.Table(
        "small",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("created_at", sa.DateTime, index=True),
    )
    small.create(engine)
    insert(engine, small, [{"id": 1, "created_at": datetime_of(1)}])
    app.lifecycle(small, Lifecycle("transient", retention=Retention("7d")))

    @app.retention_guard(small)
    def then_time_is_up(rows: Sequence[Any]) -> Sequence[Any]:
        for module in (sweep, sweeper):
            monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + 1_800)
        return rows

    report = run(app)
    assert report is not None
    assert not report.finished
    pause, _ = app.databases["default"].run(sweep_lease.peek, EVERY)
    assert pause < 1_700  # only its statements count, and not the guard
    assert count(engine, small) == 0
    assert count(engine, schema.job) == 100


@pytest.mark.rest
def test_the_first_sweep_is_a_minute_after_the_start(
    app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N3
    backlog(engine, 3)
    slept: list[tuple[float, int]] = []

    class EnoughError(Exception): ...

    async def sleeps(seconds: float) -> None:
        slept.append((seconds, count(engine, schema.job)))
        if len(slept) == 2:
            raise EnoughError

    async def serve() -> None:
        try:
            await made(app).run()
        finally:
            await app.aclose()

    monkeypatch.setattr("rowlock.worker.pacer.Pacer.sleep", lambda _, seconds: sleeps(seconds))
    with pytest.raises(EnoughError):
        asyncio.run(serve())
    assert slept == [(60.0, 3), (sweeper.LONGEST_PAUSE_S, 0)]  # it checks again within the hour


# --- through failures -------------------------------------------------------------------------------------------------


@pytest.mark.rest
def test_a_sweep_that_is_stopped_at_any_step_continues_with_the_next(
    app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: N3, N8
    hit = fault_points.hit
    stopped = 0
    while True:
        backlog(engine, 530)
        backlog(engine, 3, "dead")
        left = stopped

        def at_the_next(point: str) -> None:
            nonlocal left
            if point == "sweeper":
                left -= 1
                if left < 0:
                    raise OSError("cut off")

        monkeypatch.setattr(fault_points, "hit", at_the_next)
        try:
            report = run(app)
        except OSError:
            stopped += 1
            monkeypatch.setattr(fault_points, "hit", hit)
            with engine.begin() as conn:  # simulate the expiry of the killed sweeper's lease
                conn.execute(schema.sweep.update().values(lease_expires_at=None))
            assert run(app) is not None
        else:
            assert report is not None
            break
        with engine.begin() as conn:
            assert conn.execute(sa.select(schema.job.c.state).distinct()).scalars().all() == ["dead"]
            conn.execute(schema.job.delete())
    assert stopped >= 6


@pytest.mark.foundation("A sweep logs one line")
@pytest.mark.core
def test_a_worker_sweeps_and_reports_the_sweep(
    app: App, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: N3, N8, H1
    monkeypatch.setattr(sweeper, "FIRST_PAUSE_S", 0.01)
    whole, failures = sweep_lease.peek, [OperationalError("x", {}, Exception("gone")), TimeoutError(), OSError()] * 2
    monkeypatch.setattr(sweep_lease, "peek", lambda *args: whole(*args) if not failures else raises(failures.pop()))
    backlog(engine, 700)
    with caplog.at_level(logging.INFO, "rowlock"), app.worker_thread():
        wait_until(lambda: count(engine, schema.job) == 0, 20, lambda: "the backlog to go")
        wait_until(lambda: "swept" in caplog.text, 10, lambda: caplog.text)
        loops = app.health()["loops"]
        assert loops["sweeper"]["beat"] is not None
        wait_until(lambda: app.health()["loops"]["sweeper"]["working"], 10, lambda: str(app.health()))
    assert caplog.text.count("swept") == 1
    assert "700 rows from rowlock_job" in caplog.text


def raises(error: BaseException) -> Any:
    raise error


@pytest.mark.rest
def test_an_idle_sweep_is_silent_and_a_violation_is_logged_once(
    app_factory: Callable[..., App], database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: N5, N8
    settings = {"database": {"default": {"url": database.url}}, "retention": {"overrides": {"rowlock_meta": "7d"}}}
    app = app_factory(settings=settings)

    async def thrice() -> list[SweepReport | None]:
        one = made(app)
        try:
            return [await one.sweep() for _ in range(3)]
        finally:
            await app.aclose()

    with caplog.at_level(logging.INFO, "rowlock"):
        reports = asyncio.run(thrice())
    assert [len(report.violations) for report in reports if report is not None] == [1, 1, 1]
    assert len(caplog.records) == 1
    assert "retention.overrides.rowlock_meta" in caplog.text


@pytest.mark.databases("sqlite", reason="one file, one lock")
@pytest.mark.rest
def test_a_locked_file_is_waited_for(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K2, N3
    monkeypatch.setattr(sweeper, "FIRST_PAUSE_S", 0.01)
    settings = {"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 50}}
    app = app_factory(settings=settings)
    backlog(engine, 10)
    jobs = JobGroup()
    jobs.job(max_attempts=1, timeout=5, name="any")(anything)
    app.include(jobs)
    has_lease, is_locked, sweep = threading.Event(), threading.Event(), sweeper.Sweep.run

    async def sweep_once_locked(self: Any) -> None:
        has_lease.set()
        await wait_until_async(is_locked.is_set)
        await sweep(self)

    monkeypatch.setattr(sweeper.Sweep, "run", sweep_once_locked)
    with app.worker_thread():
        wait_until(has_lease.is_set)
        with Blocker(database) as blocker:
            blocker.begin()
            is_locked.set()
            wait_until(lambda: app.health()["loops"]["sweeper"]["error"] is not None, 20, lambda: str(app.health()))
        wait_until(lambda: count(engine, schema.job) == 0, 20, lambda: str(app.health()))


def anything() -> None: ...


# --- what comes back --------------------------------------------------------------------------------------------------


def size(path: Path) -> int:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    connection.close()
    return path.stat().st_size


@pytest.mark.databases("sqlite", reason="N10: a file")
@pytest.mark.rest
def test_a_file_that_rowlock_made_shrinks(app: App, database: Any, engine: sa.Engine) -> None:
    # contract: N10
    empty = size(database.path)
    backlog(engine, 4_000, payload="x" * 1_000)
    full = size(database.path)
    assert full > empty + 4_000_000
    report = run(app)
    assert report is not None
    assert report.reclaimed > 4_000_000
    assert size(database.path) < empty + 500_000


@pytest.mark.databases("sqlite", reason="N10: a file")
@pytest.mark.parametrize("mode", [0, 1])
@pytest.mark.rest
def test_a_user_created_file_is_not_shrunk(
    app_factory: Callable[..., App], database: Any, engine: sa.Engine, mode: int
) -> None:
    # contract: N10
    connection = sqlite3.connect(database.path)
    connection.execute(f"PRAGMA auto_vacuum = {mode}")
    connection.execute("CREATE TABLE theirs (x)")
    connection.close()
    app = app_factory()
    backlog(engine, 2_000)
    report = run(app)
    assert report is not None
    assert (report.swept, report.reclaimed) == (2_000, 0)
    connection = sqlite3.connect(database.path)
    assert connection.execute("PRAGMA auto_vacuum").fetchone()[0] == mode
    connection.close()


@pytest.mark.rest
def test_rows_left_behind_by_a_move_to_the_telemetry_database_are_reported(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, tmp_path: Path
) -> None:
    # contract: N9
    app = App(databases={"default": database.url, "telemetry": f"sqlite:///{tmp_path / 'telemetry.db'}"})
    try:
        app.migrate()
        with engine.begin() as conn:
            conn.execute(
                schema.audit.insert().values(at=sa.func.now(), action="purge", detail="{}", count=1)
                if engine.dialect.name == "postgresql"
                else sa.text(
                    "INSERT INTO rowlock_audit (at, action, detail, count)"
                    " VALUES ('2090-01-01 00:00:00.000000', 'purge', '{}', 1)"
                )
            )
        report, other = run(app), run(app, "telemetry")
        assert report is not None
        assert other is not None
        [sentence] = report.violations
        assert "rowlock_audit of database 'default' still has 1 row from before it moved" in sentence
        assert other.violations == ()
    finally:
        app.close()
