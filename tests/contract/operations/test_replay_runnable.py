"""Replaying only the blocked jobs that the program can now run (O3)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, JobGroup, State
from rowlock.errors import ArgumentError, DatabaseBusy, InvalidState, KeyTaken, NotFound, NotMigrated, WrongDatabase
from rowlock.types import BulkResult
from support.databases import Database
from support.jobtable import JobTable
from support.letters import Letter, blocked, declared
from support.races import Blocker
from support.waiting import wait_until

jobs = JobGroup()
post = declared(jobs)


@jobs.job(max_attempts=3, timeout=30, name="books", transactional=True, lease=60)
def books(letter: Letter) -> None: ...


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    return app_factory(jobs)


@pytest.mark.parametrize("category", ["unknown_job", "schema_mismatch", "invalid_policy"])
def test_a_known_job_is_released_intact(app: App, table: JobTable, category: str) -> None:
    # contract: O3
    [id_] = blocked(table, key="k", error_category=category)
    before = table.row(id_)
    assert app.jobs.replay(id_, runnable=True) == BulkResult(1, 0)
    after = table.row(id_)
    assert (after.state, after.attempt, after.key, after.payload) == ("pending", 1, "k", before.payload)
    assert (after.error_category, after.error_class, after.error_summary, after.finished_at) == (None,) * 4
    assert timedelta(0) <= table.now() - after.run_at < timedelta(minutes=1)
    with app.worker_thread():
        wait_until(lambda: app.jobs.get(id_).state is State.SUCCEEDED)
    assert app.jobs.get(id_).attempt == 2


@pytest.mark.sql
def test_it_takes_a_filter_or_all_jobs(app: App, table: JobTable) -> None:  # contract: O3
    first = blocked(table, 3, queue="a")
    second = blocked(table, 2, queue="b", job="mail")
    left = [
        *blocked(table, job="telegram"),
        *blocked(table, fingerprint="0" * 64),
        *blocked(table, error_category="corrupt_payload"),
        *blocked(table, error_category="invalid_policy", max_attempts=101),
        *blocked(table, error_category="invalid_policy", timeout_ms=3_600_001),
        *blocked(table, state="dead", error_category="failed"),
    ]
    assert app.jobs.replay(queue="a", dry_run=True, runnable=True) == BulkResult(3, 0)
    assert {row.state for row in table.rows(first)} == {"blocked"}
    assert app.jobs.replay(queue="a", runnable=True) == BulkResult(3, 0)
    assert {row.state for row in table.rows(first)} == {"pending"}
    assert {row.state for row in table.rows(second)} == {"blocked"}
    assert app.jobs.replay(runnable=True) == BulkResult(2, 0)
    assert {row.state for row in table.rows(left)} == {"blocked", "dead"}
    assert app.jobs.replay(runnable=True) == BulkResult(0, 0)


def test_bulk_release_works_in_bounded_batches(app: App, table: JobTable) -> None:  # contract: O3
    ids = blocked(table, 450)
    assert app.jobs.replay(runnable=True) == BulkResult(450, 0)
    assert {row.state for row in table.rows(ids)} == {"pending"}


@pytest.mark.databases("sqlite", reason="L5: elsewhere no lease has to cover the timeout")
def test_a_timeout_that_the_lease_does_not_cover_stays_blocked(app: App, table: JobTable) -> None:
    # contract: O3, S4, L5
    blocked(table, error_category="invalid_policy", timeout_ms=60_000)
    [id_] = blocked(table, job="books", error_category="invalid_policy", timeout_ms=60_000)
    assert app.jobs.replay(runnable=True) == BulkResult(1, 0)
    with pytest.raises(InvalidState, match="doesn't cover"):
        app.jobs.replay(id_, runnable=True)


def test_a_refused_release_gives_the_reason(app: App, table: JobTable) -> None:  # contract: O3, O2
    with pytest.raises(NotFound):
        app.jobs.replay(10_000, runnable=True)
    [running] = [lease.id for lease in table.running()]
    for id_, why in (
        (running, "running, not blocked"),
        (blocked(table, state="dead")[0], "dead, not blocked"),
        (blocked(table, error_category="corrupt_payload")[0], "corrupt_payload"),
        (blocked(table, job="telegram")[0], "'telegram' at all"),
        (blocked(table, fingerprint="0" * 64)[0], "'post' with its signature"),
        (blocked(table, error_category="invalid_policy", max_attempts=0)[0], "out of bounds"),
    ):
        for dry_run in (True, False):
            with pytest.raises(InvalidState, match=why):
                app.jobs.replay(id_, dry_run=dry_run, runnable=True)
    with pytest.raises(ArgumentError):
        app.jobs.replay(1, queue="a", runnable=True)


@pytest.mark.parametrize("name", ["post", "mail"])
def test_a_key_reused_by_another_job_is_a_conflict(
    app: App, table: JobTable, name: str
) -> None:  # contract: O3, O2, E4
    old = blocked(table, key="k", job=name)[0]
    free = blocked(table, key="free")[0]
    holder = post.using(key="k").enqueue(Letter("b"))
    for dry_run in (True, False):
        with pytest.raises(KeyTaken) as refused:
            app.jobs.replay(old, dry_run=dry_run, runnable=True)
        assert (refused.value.id, refused.value.holder) == (old, holder.id)
    assert app.jobs.replay(dry_run=True, runnable=True) == BulkResult(1, 1)
    assert app.jobs.replay(runnable=True) == BulkResult(1, 1)
    assert (table.row(old).state, table.row(free).state) == ("blocked", "pending")


def test_the_oldest_job_of_a_key_is_released(app: App, table: JobTable) -> None:  # contract: O3, E4
    ids = [*blocked(table, key="k", job="mail"), *blocked(table, 2, key="k")]
    assert app.jobs.replay(dry_run=True, runnable=True) == BulkResult(1, 2)
    assert app.jobs.replay(runnable=True) == BulkResult(1, 2)
    assert [row.state for row in table.rows(ids)] == ["pending", "blocked", "blocked"]


def test_dry_run_counts_a_key_once_over_batches(app: App, table: JobTable) -> None:  # contract: O3
    blocked(table, key="k")
    blocked(table, 200)
    blocked(table, key="k")
    assert app.jobs.replay(dry_run=True, runnable=True) == BulkResult(201, 1)
    assert app.jobs.replay(runnable=True) == BulkResult(201, 1)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O3: SQLite has no row locks")
def test_a_locked_job_is_skipped(app: App, table: JobTable, database: Database) -> None:
    # contract: O3
    first, second = blocked(table, 2)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=first)
        assert app.jobs.replay(runnable=True) == BulkResult(1, 0)
        with pytest.raises(InvalidState, match="by another transaction"):
            app.jobs.replay(first, runnable=True)
    assert table.row(second).state == "pending"
    assert app.jobs.replay(runnable=True) == BulkResult(1, 0)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E4: SQLite has one writer at a time")
def test_it_meets_a_concurrent_enqueue_of_its_key(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O3, E4
    app.databases["default"].wait_ms = 300
    app.close()  # reconnect with the shorter timeout
    old, free = blocked(table, key="k")[0], blocked(table)[0]
    with Session(engine) as session, session.begin():
        post.using(session, key="k").enqueue(Letter("b"))
        assert app.jobs.replay(runnable=True) == BulkResult(1, 1)
        with pytest.raises(DatabaseBusy):
            app.jobs.replay(old, runnable=True)
    assert (table.row(old).state, table.row(free).state) == ("blocked", "pending")


def test_it_works_in_the_callers_transaction(app: App, table: JobTable, engine: sa.Engine) -> None:  # contract: O3, E2
    ids = blocked(table, 3, key=None)
    with Session(engine) as session:
        assert app.jobs.replay(connection=session, runnable=True) == BulkResult(3, 0)
        session.rollback()
    assert {row.state for row in table.rows(ids)} == {"blocked"}
    with Session(engine) as session, session.begin():
        assert app.jobs.replay(ids[0], connection=session, runnable=True) == BulkResult(1, 0)
    after = table.row(ids[0])
    assert after.state == "pending"
    assert abs(table.now() - after.run_at) < timedelta(minutes=1)


def test_a_conflict_leaves_the_callers_transaction_usable(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O3, E4
    [old] = blocked(table, key="k")
    [free] = blocked(table, key="f")
    with Session(engine) as session, session.begin():
        holder = post.using(session, key="k").enqueue(Letter("b"))  # uncommitted, in the same transaction
        with pytest.raises(KeyTaken) as refused:
            app.jobs.replay(old, connection=session, runnable=True)
        assert refused.value.holder == holder.id
        assert app.jobs.replay(connection=session, runnable=True) == BulkResult(1, 1)
        later = post.using(session).enqueue(Letter("c"))
    assert (table.row(old).state, table.row(free).state, table.row(later.id).state) == ("blocked", "pending", "pending")


@pytest.mark.parametrize("name", ["post", "mail"])
@pytest.mark.databases("mariadb", "mysql", reason="E4: on other databases, each statement sees all earlier commits")
def test_a_stale_snapshot_cannot_take_a_used_key(app: App, table: JobTable, engine: sa.Engine, name: str) -> None:
    # contract: O3, E4
    [old] = blocked(table, key="k", job=name)
    with Session(engine) as session, session.begin():
        session.execute(sa.text("SELECT COUNT(*) FROM rowlock_job"))  # the snapshot
        holder = post.using(key="k", detached=True).enqueue(Letter("b"))
        with pytest.raises(KeyTaken) as refused:
            app.jobs.replay(old, connection=session, runnable=True)
        assert refused.value.holder == holder.id
        assert app.jobs.replay(connection=session, runnable=True) == BulkResult(0, 1)


async def test_it_works_from_a_coroutine(app: App, table: JobTable, async_engine: Any) -> None:  # contract: O3
    ids = [*blocked(table, key="k"), *blocked(table, 2)]
    await post.using(key="k").aenqueue(Letter("b"))
    try:
        async with async_engine() as engine:
            async with engine.connect() as connection:
                assert await app.jobs.areplay(connection=connection, runnable=True) == BulkResult(2, 1)
                await connection.rollback()
            async with engine.begin() as connection:
                assert await app.jobs.areplay(ids[1], connection=connection, runnable=True) == BulkResult(1, 0)
        with pytest.raises(KeyTaken):
            await app.jobs.areplay(ids[0], runnable=True)
        assert await app.jobs.areplay(dry_run=True, runnable=True) == BulkResult(1, 1)
        assert await app.jobs.areplay(runnable=True) == BulkResult(1, 1)
    finally:
        await app.aclose()
    assert [row.state for row in table.rows(ids)] == ["blocked", "pending", "pending"]


def test_another_database_is_refused(app: App, table: JobTable) -> None:  # contract: O3, E3
    [id_] = blocked(table)
    other = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    with other.connect() as connection, pytest.raises((WrongDatabase, NotMigrated)):
        app.jobs.replay(id_, connection=connection, runnable=True)
    other.dispose()
    assert table.row(id_).state == "blocked"


def test_startup_reports_releasable_jobs(
    app: App, table: JobTable, caplog: pytest.LogCaptureFixture
) -> None:  # contract: O3
    blocked(table, 2)
    with caplog.at_level("WARNING", "rowlock"), app.worker_thread():
        wait_until(lambda: any("rowlock jobs replay --runnable" in record.getMessage() for record in caplog.records))
    [said] = [record.getMessage() for record in caplog.records if "jobs replay --runnable" in record.getMessage()]
    assert "2 blocked jobs" in said
