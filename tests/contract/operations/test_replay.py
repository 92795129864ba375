"""Replaying and purging dead and blocked jobs (O2)."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from rowlock import App, JobGroup, State
from rowlock.errors import ArgumentError, DatabaseBusy, InvalidState, KeyTaken, NotFound, NotMigrated, WrongDatabase
from rowlock.testing import TestApp
from rowlock.types import BulkResult, Reason
from support.databases import Database
from support.jobtable import JobTable
from support.letters import Letter, blocked, dead, declared
from support.races import Blocker
from support.waiting import wait_until

jobs = JobGroup()
fails = True


def deliver() -> None:
    if fails:
        raise TimeoutError


post = declared(jobs, deliver)


@jobs.job(name="other", max_attempts=1, timeout=5)
def other() -> None:
    pass


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    return app_factory(jobs)


CHANGED = {"state", "run_at", "attempt", "handed_back", "finished_at", "lease_expires_at"}


@pytest.mark.parametrize("state", ["dead", "blocked"])
@pytest.mark.foundation("Dead jobs leave only by replay or purge")
def test_replay_resets_the_job_and_keeps_its_data(app: App, table: JobTable, state: str) -> None:
    # contract: O2, S2
    [id_] = dead(table, state=state, key="k", queue="billing", priority=7, headers='{"trace":"1"}', timeout_ms=1_234)
    before = table.row(id_)._mapping
    assert app.jobs.replay(id_, dry_run=True) == BulkResult(1, 0)
    assert table.row(id_)._mapping == before
    assert app.jobs.replay(id_) == BulkResult(1, 0)
    after = table.row(id_)._mapping
    assert {name for name in after if after[name] != before[name]} == CHANGED - {"lease_expires_at"}
    assert (after["state"], after["attempt"], after["handed_back"], after["finished_at"]) == ("pending", 0, 0, None)
    assert timedelta(0) <= table.now() - after["run_at"] < timedelta(minutes=1)
    with pytest.raises(InvalidState, match="pending, not dead or blocked"):
        app.jobs.replay(id_)
    assert len(table.rows()) == 1
    assert app.jobs.list(state=state).items == []


def test_a_replayed_job_gets_all_attempts_again(app: App) -> None:  # contract: O2, R1
    with TestApp(app, allow_failures=True) as case:
        done = post.enqueue(Letter("a"))

        def drained() -> tuple[State, int]:
            for _ in range(5):
                case.drain()
                case.advance(minutes=10)
            record = app.jobs.get(done.id)
            return record.state, record.attempt

        assert drained() == (State.DEAD, 3)
        app.jobs.replay(done.id)
        found = app.jobs.explain(done.id)
        assert found.reason is not Reason.DEAD
        assert app.jobs.get(done.id).error_class == "TimeoutError"  # the last error stays visible after a replay
        assert drained() == (State.DEAD, 3)
        assert [record.id for record in app.jobs.list().items] == [done.id]
        app.jobs.replay(done.id)
        globals()["fails"] = False
        try:
            case.drain()
        finally:
            globals()["fails"] = True
        record = app.jobs.get(done.id)
        assert (record.state, record.attempt, record.error_class) == (State.SUCCEEDED, 1, None)


def test_a_replayed_job_that_is_not_due_shows_its_last_error(app: App, table: JobTable) -> None:  # contract: H4, O2
    [id_] = dead(table)
    app.jobs.replay(id_)
    table.change(id_, run_at=table.now() + timedelta(hours=1))
    assert "it was replayed after it had ended (failed: builtins.TimeoutError: x)" in app.jobs.explain(id_).sentence


@pytest.mark.sql
def test_only_dead_and_blocked_jobs_are_affected(app: App, table: JobTable) -> None:  # contract: O2
    [running] = [lease.id for lease in table.running()]
    ended = {state: dead(table, state=state)[0] for state in ("succeeded", "cancelled")}
    [pending] = table.add()
    before = table.rows()
    for id_, state in ((running, "running"), (pending, "pending"), *((id_, state) for state, id_ in ended.items())):
        for change in (app.jobs.purge,) if state == "cancelled" else (app.jobs.replay, app.jobs.purge):
            for dry_run in (True, False):
                with pytest.raises(InvalidState, match=f"it is {state}, not dead or blocked"):
                    change(id_, dry_run=dry_run)
                with pytest.raises(InvalidState, match="Select dead or blocked"):
                    change(state=state, dry_run=dry_run)
    for change in (app.jobs.replay, app.jobs.purge):
        assert change(older_than=0) == BulkResult(0, 0)
        for id_ in (10_000, 0, -1, 2**63):
            with pytest.raises(NotFound):
                change(id_)
    assert table.rows() == before


@pytest.mark.sql
@pytest.mark.parametrize("what", ["replay", "purge"])
@pytest.mark.foundation("Dead jobs leave only by replay or purge")
def test_jobs_are_selected_by_filter(app: App, table: JobTable, what: str) -> None:  # contract: O2, O1
    change: Callable[..., BulkResult] = getattr(app.jobs, what)
    new = timedelta(hours=1)
    ids = {
        "a": dead(table, 3, queue="a", created_at=table.now() - new),
        "class": dead(table, 2, error_category="timed_out"),
        "other": dead(table, 2, job="other", key="k", created_at=table.now() - new)[:1],
        "blocked": blocked(table, 2),
        "left": [*table.add(queue="a"), *dead(table, state="succeeded", queue="a"), *dead(table)],
    }

    def gone(part: str) -> bool:
        rows = table.rows(ids[part])
        return all(row.state == "pending" for row in rows) if what == "replay" else rows == []

    left = table.rows(ids["left"])
    assert change(queue="a", dry_run=True) == BulkResult(3, 0)
    assert not gone("a")
    assert change(queue="a") == BulkResult(3, 0)
    assert gone("a")
    assert change(category="timed_out", state="dead", job="post") == BulkResult(2, 0)
    assert gone("class")
    assert change(key="k", limit=1) == BulkResult(1, 0, unknown=int(what == "replay"))  # `other` takes no letter
    assert gone("other")
    assert change(state="blocked", older_than="1d") == BulkResult(2, 0)
    assert gone("blocked")
    assert change(job="post", older_than=timedelta(days=40)) == BulkResult(0, 0)
    assert change(job="post", older_than=31 * 86_400.0) == BulkResult(0, 0)
    assert table.rows(ids["left"]) == left
    assert change(job="post", older_than="29d") == BulkResult(1, 0)


@pytest.mark.parametrize("what", ["replay", "purge"])
def test_the_oldest_first_up_to_the_limit(app: App, table: JobTable, what: str) -> None:  # contract: O2
    ids = [dead(table)[0] if n % 2 else blocked(table)[0] for n in range(25)]
    assert getattr(app.jobs, what)(queue="default", limit=10, dry_run=True) == BulkResult(10, 0)
    assert getattr(app.jobs, what)(queue="default", limit=10) == BulkResult(10, 0)
    rows = {row.id: row.state for row in table.rows()}
    assert [id_ for id_ in ids if rows.get(id_) in {"dead", "blocked"}] == ids[10:]


def test_bulk_replay_of_many_jobs_and_of_none(app: App, table: JobTable) -> None:  # contract: O2
    ids = dead(table, 450)
    assert app.jobs.replay(state="dead", job="post") == BulkResult(450, 0)
    assert {row.state for row in table.rows(ids)} == {"pending"}
    assert app.jobs.replay(state="dead") == BulkResult(0, 0)
    dead(table, 450)
    assert app.jobs.purge(state="dead") == BulkResult(450, 0)
    assert app.jobs.purge(state="dead") == BulkResult(0, 0)
    assert [row.id for row in table.rows()] == ids


@pytest.mark.parametrize(
    "wanted",
    [
        {},
        {"id": 1, "queue": "a"},
        {"id": 1, "limit": 1},
        {"id": "1a"},
        {"ids": "12"},
        {"id": True},
        {"queue": "a", "limit": 0},
        {"queue": "a", "limit": 1.5},
        {"older_than": "soon"},
        {"older_than": -1},
        {"state": "done"},
        {"id": 1, "by": " "},
    ],
    ids=repr,
)
def test_an_invalid_selection_is_refused(app: App, table: JobTable, wanted: dict[str, Any]) -> None:
    # contract: O2, Z1
    [id_] = dead(table)
    for change in (app.jobs.replay, app.jobs.purge):
        with pytest.raises(ArgumentError):
            change(**wanted)
    assert table.row(id_).state == "dead"


@pytest.mark.parametrize("name", ["post", "mail"])
def test_a_key_reused_by_another_job_is_a_conflict(app: App, table: JobTable, name: str) -> None:  # contract: O2, E4
    [first] = dead(table, key="k", job=name)
    holder = post.using(key="k").enqueue(Letter("b"))
    for dry_run in (True, False):
        with pytest.raises(KeyTaken) as refused:
            app.jobs.replay(first, dry_run=dry_run)
        assert (refused.value.id, refused.value.holder) == (first, holder.id)
    assert table.row(first).state == "dead"
    assert app.jobs.purge(first) == BulkResult(1, 0)


def test_conflicts_stop_no_bulk_replay(app: App, table: JobTable) -> None:  # contract: O2, E4
    ids = [dead(table, key=f"k{n}")[0] for n in range(100)]
    taken = {n: post.using(key=f"k{n}").enqueue(Letter("b")).id for n in range(0, 100, 20)}
    assert app.jobs.replay(state="dead", dry_run=True) == BulkResult(95, 5)
    assert app.jobs.replay(state="dead") == BulkResult(95, 5)
    states = [row.state for row in table.rows(ids)]
    assert [n for n, state in enumerate(states) if state == "dead"] == sorted(taken)
    assert app.jobs.replay(job="post", limit=3) == BulkResult(0, 5)


def test_the_limit_counts_only_replayed_jobs(app: App, table: JobTable) -> None:  # contract: O2
    ids = [dead(table, key=f"k{n}")[0] for n in range(6)]
    for n in (0, 2):
        post.using(key=f"k{n}").enqueue(Letter("b"))
    assert app.jobs.replay(state="dead", limit=3) == BulkResult(3, 2)
    assert [row.state for row in table.rows(ids)] == ["dead", "pending", "dead", "pending", "pending", "dead"]


def test_the_oldest_job_of_a_key_is_replayed(app: App, table: JobTable) -> None:  # contract: O2, E4
    ids = [*dead(table, key="k", job="mail"), *blocked(table, key="k"), *dead(table, key="k")]
    assert app.jobs.replay(key="k", dry_run=True) == BulkResult(1, 2)
    assert app.jobs.replay(key="k") == BulkResult(1, 2)
    assert [row.state for row in table.rows(ids)] == ["pending", "blocked", "dead"]


def test_a_job_that_this_program_does_not_know_has_keys_of_its_own(app: App, table: JobTable) -> None:
    # contract: O2, S7
    [first, second] = dead(table, 2, job="telegram", key="k")
    post.using(key="k").enqueue(Letter("b"))
    assert app.jobs.replay(second) == BulkResult(1, 0, unknown=1)
    with pytest.raises(KeyTaken):
        app.jobs.replay(first)


def test_a_renamed_job_is_replayed_to_its_new_name(app: App, table: JobTable) -> None:  # contract: O2, J4
    [id_] = dead(table, job="mail")
    app.jobs.replay(id_)
    globals()["fails"] = False
    try:
        with app.worker_thread():
            wait_until(lambda: app.jobs.get(id_).state is State.SUCCEEDED)
    finally:
        globals()["fails"] = True


def test_a_blocked_one_that_still_cannot_run_is_blocked_again(app: App, table: JobTable) -> None:
    # contract: O2, S4, W5
    [id_] = blocked(table, error_category="corrupt_payload", payload='{"to":\x01}')
    assert app.jobs.explain(id_).facts["remedies"] == ["replay", "purge"]
    app.jobs.replay(id_)
    with app.worker_thread():
        wait_until(lambda: app.jobs.get(id_).state is State.BLOCKED)
    record = app.jobs.get(id_)
    assert (record.category, record.attempt) == ("corrupt_payload", 0)
    assert table.row(id_).payload == '{"to":\x01}'


def test_a_key_filter_with_a_nul_or_surrogate_is_refused(app: App, table: JobTable) -> None:  # contract: O1, O2
    dead(table)
    for text in ("a\0b", "\udc80"):
        for name in ("key", "queue", "job", "category"):
            with pytest.raises(ArgumentError, match=name):
                app.jobs.replay(**{name: text})  # pyright: ignore[reportArgumentType]


@pytest.mark.databases("sqlite", reason="S5: the other databases have a native time type")
def test_the_new_timestamp_has_the_canonical_format(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O2, S5
    for id_ in dead(table, 2):
        app.jobs.replay(id_)
    with engine.connect() as conn:
        times = conn.exec_driver_sql("SELECT run_at FROM rowlock_job").scalars().all()
    assert {len(time) for time in times} == {26}
    assert all(time[10] == " " and time[19] == "." for time in times)


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O2: SQLite has no row locks")
@pytest.mark.parametrize("what", ["replay", "purge"])
@pytest.mark.core
def test_a_locked_job_is_skipped(app: App, table: JobTable, database: Database, what: str) -> None:
    # contract: O2
    first, second = dead(table, 2)
    change: Callable[..., BulkResult] = getattr(app.jobs, what)
    with Blocker(database) as blocker:
        blocker.lock_row("rowlock_job", id=first)
        assert change(state="dead") == BulkResult(1, 0)
        with pytest.raises(InvalidState, match="by another transaction"):
            change(first)
    assert [row.id for row in table.rows() if row.state == "dead"] == [first]
    assert change(state="dead") == BulkResult(1, 0)
    assert second is not None


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E4: SQLite has one writer at a time")
def test_replay_meets_a_concurrent_enqueue_of_its_key(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O2, E4
    app.databases["default"].wait_ms = 300
    app.close()  # reconnect with the shorter timeout
    old, free = dead(table, key="k")[0], dead(table)[0]
    with Session(engine) as session, session.begin():
        post.using(session, key="k").enqueue(Letter("b"))
        assert app.jobs.replay(state="dead") == BulkResult(1, 1)
        with pytest.raises(DatabaseBusy):
            app.jobs.replay(old)
        session.rollback()
    assert app.jobs.replay(old) == BulkResult(1, 0)
    assert table.row(free).state == "pending"


def test_replay_works_in_the_callers_transaction(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O2, E2
    first, second, third = dead(table, 3)
    with Session(engine) as session:
        assert app.jobs.replay(first, connection=session) == BulkResult(1, 0)
        assert app.jobs.purge(second, connection=session) == BulkResult(1, 0)
        assert app.jobs.replay(state="dead", connection=session) == BulkResult(1, 0)
        session.rollback()
    assert [row.state for row in table.rows([first, second, third])] == ["dead"] * 3
    with Session(engine) as session, session.begin():
        assert app.jobs.purge(second, connection=session) == BulkResult(1, 0)
        assert app.jobs.replay(state="dead", connection=session) == BulkResult(2, 0)
    assert [(row.id, row.state) for row in table.rows()] == [(first, "pending"), (third, "pending")]
    assert abs(table.now() - table.row(first).run_at) < timedelta(minutes=1)


def test_a_refusal_leaves_the_callers_transaction_usable(app: App, table: JobTable, engine: sa.Engine) -> None:
    # contract: O2, E4
    [old] = dead(table, key="k")
    with Session(engine) as session, session.begin():
        holder = post.using(session, key="k").enqueue(Letter("b"))  # uncommitted, in the same transaction
        with pytest.raises(KeyTaken) as refused:
            app.jobs.replay(old, connection=session)
        assert refused.value.holder == holder.id
        for id_, error in ((holder.id, InvalidState), (10_000, NotFound)):
            with pytest.raises(error):
                app.jobs.purge(id_, connection=session)
        assert app.jobs.replay(state="dead", connection=session) == BulkResult(0, 1)
        later = post.using(session).enqueue(Letter("c"))
    assert (table.row(old).state, table.row(later.id).state) == ("dead", "pending")


async def test_replay_works_from_a_coroutine(app: App, table: JobTable, async_engine: Any) -> None:  # contract: O2
    ids = [*dead(table, key="k"), *dead(table, 3)]
    await post.using(key="k").aenqueue(Letter("b"))
    async with async_engine() as engine:
        async with engine.connect() as connection:
            assert await app.jobs.areplay(state="dead", connection=connection) == BulkResult(3, 1)
            await connection.rollback()
        async with engine.begin() as connection:
            assert await app.jobs.areplay(ids[1], connection=connection) == BulkResult(1, 0)
            assert await app.jobs.apurge(ids[2], connection=connection) == BulkResult(1, 0)
    with pytest.raises(KeyTaken):
        await app.jobs.areplay(ids[0])
    assert await app.jobs.areplay(state="dead") == BulkResult(1, 1)
    assert await app.jobs.apurge(state="dead") == BulkResult(1, 0)
    await app.aclose()
    assert [row.state for row in table.rows()] == ["pending"] * 3


def test_another_database_is_refused(app: App, table: JobTable) -> None:  # contract: O2, E3
    [id_] = dead(table)
    foreign = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    with foreign.connect() as connection:
        for change in (app.jobs.replay, app.jobs.purge):
            with pytest.raises((WrongDatabase, NotMigrated)):
                change(id_, connection=connection)
    foreign.dispose()
    assert table.row(id_).state == "dead"
