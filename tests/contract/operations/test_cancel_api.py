"""`app.jobs.cancel`: one or many, in the caller's transaction, in the audit table, from the command (O4, O6)."""

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from rowlock import App, JobGroup, State
from rowlock.errors import (
    ArgumentError,
    ConnectionTypeError,
    DatabaseBusy,
    InvalidState,
    NotFound,
    NotMigrated,
    WrongDatabase,
)
from rowlock.store import schema
from rowlock.store.jobs.cancel_requests import apply_cancels
from rowlock.types import BulkResult
from support.cli import Result, commands
from support.databases import Database
from support.jobtable import JobTable
from support.races import Blocker
from support.statements import all_statements

pytestmark = [pytest.mark.sql, pytest.mark.rest]

jobs = JobGroup()


@jobs.job(name="post", max_attempts=3, timeout=5)
def post() -> None:
    pass


@pytest.fixture
def app(app_factory: Callable[..., App], bystanders: None) -> App:
    return app_factory(jobs)


def test_a_cancel_takes_one_transaction_and_few_statements(app: App, database: Database) -> None:  # contract: O4
    *_, job = (post.using(key=key).enqueue() for key in "abc")
    app.jobs.cancel(job="post", key="a")  # the first call checks the tables
    with all_statements(database) as by_key:
        assert app.jobs.cancel(job="post", key="b").count == 1
    with all_statements(database) as by_id:
        assert app.jobs.cancel(job.id) is State.CANCELLED
    with all_statements(database) as in_vain:
        assert app.jobs.cancel(job="post", key="unknown").count == 0
    assert [sent.count("COMMIT") for sent in (by_key, by_id, in_vain)] == [1, 1, 0]
    on_citus = app.databases["default"].dialect.name == "citus"  # it begins each transaction with a DO block
    assert len(by_key) <= 14 + on_citus, by_key  # the first looks for debounced calls
    assert len(by_id) <= 10 + on_citus, by_id
    assert len(in_vain) == 2, in_vain


def test_cancel_takes_one_job_or_many(app: App, table: JobTable) -> None:  # contract: O4
    first, second, third = table.add(3, queue="a", key=None)
    other = post.using(key="k").enqueue()
    [lease] = table.running(queue="a")
    assert app.jobs.cancel(first) is State.CANCELLED
    assert app.jobs.cancel(lease.id, by="ada") is State.RUNNING
    assert app.jobs.cancel(queue="a", dry_run=True) == BulkResult(3, 0)
    assert app.jobs.cancel(queue="a", limit=1) == BulkResult(1, 0)
    assert table.states([first, second, third]) == ["cancelled", "cancelled", "pending"]
    assert app.jobs.cancel(state="pending", job="post") == BulkResult(1, 0)
    assert table.states([third, other.id]) == ["pending", "cancelled"]
    assert app.jobs.cancel(older_than=timedelta(seconds=0), state=State.RUNNING, queue="a") == BulkResult(1, 0)
    assert table.cancels() == {lease.id: "ada"}
    assert post.using(key="k").enqueue().created


def test_invalid_arguments_are_refused_before_any_change(app: App, table: JobTable) -> None:  # contract: O4
    [id_] = table.add()
    given: list[tuple[type[Exception], dict[str, Any]]] = [
        (ArgumentError, {}),
        (ArgumentError, {"id": id_, "queue": "a"}),
        (ArgumentError, {"id": id_, "limit": 1}),
        (ArgumentError, {"queue": "a", "limit": 0}),
        (ArgumentError, {"id": id_, "by": "x" * 256}),
        (ArgumentError, {"id": "1a"}),
        (ArgumentError, {"id": True}),
        (InvalidState, {"state": "succeeded"}),
        (ArgumentError, {"state": "lost"}),
        (NotFound, {"id": id_ + 1}),
        (ConnectionTypeError, {"id": id_, "connection": "here"}),
    ]
    for error, arguments in given:
        with pytest.raises(error):
            app.jobs.cancel(**arguments)
    assert table.states([id_]) == ["pending"]
    assert app.audit.list().items == []


def test_cancel_works_in_the_callers_transaction(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O4, E2
    ids, [lease] = table.add(3), table.running()
    with Session(engine) as session:
        assert app.jobs.cancel(state="pending", queue="default", connection=session) == BulkResult(3, 0)
        assert app.jobs.cancel(lease.id, connection=session, by="ada") is State.RUNNING
        assert app.jobs.cancel(ids[0], connection=session) is State.CANCELLED
        session.rollback()
    assert (table.states(ids), table.cancels(), app.audit.list().items) == (["pending"] * 3, {}, [])
    with Session(engine) as session, session.begin():
        own = post.using(session, key="k").enqueue()
        assert app.jobs.cancel(own.id, connection=session) is State.CANCELLED
        assert app.jobs.cancel(lease.id, connection=session, by="bjørn 漢") is State.RUNNING
        with session.begin_nested() as inner:
            assert app.jobs.cancel(ids[0], connection=session) is State.CANCELLED
            inner.rollback()
        assert app.jobs.cancel(ids[1], connection=session) is State.CANCELLED
    assert table.states([own.id, *ids]) == ["cancelled", "pending", "cancelled", "pending"]
    assert table.cancels() == {lease.id: "bjørn 漢"}
    finished = table.row(ids[1]).finished_at
    assert abs(table.now() - finished) < timedelta(minutes=1)


@pytest.mark.main("mariadb")  # it looks keys up on another connection
def test_cancel_frees_the_key_in_the_same_transaction(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O4, E4
    for how in ("commits", "rolls back", "takes it back"):
        old = post.using(key=how).enqueue()
        with Session(engine) as session, session.begin() as transaction:
            savepoint = session.begin_nested() if how == "takes it back" else None
            app.jobs.cancel(old.id, connection=session)
            if savepoint is not None:
                savepoint.rollback()
            new = post.using(session, key=how).enqueue()
            if how == "rolls back":
                transaction.rollback()
        assert new.created == (how != "takes it back")
        assert table.states([old.id]) == ["cancelled" if how == "commits" else "pending"]
        again = post.using(key=how).enqueue()
        assert (again.id, again.created) == (new.id if how == "commits" else old.id, False)


def test_replacing_a_running_job_is_refused(app: App, table: JobTable, engine: sa.Engine) -> None:  # contract: O4
    old = post.using(key="k").enqueue().id
    table.change(old, state="running", lease_expires_at=table.now() + timedelta(minutes=1), token="t")
    with engine.begin() as connection, app.bind(connection):
        app.jobs.cancel(key="k")
        with pytest.raises(InvalidState):
            app.enqueue_many([post.prepare(), post.using(key="k").prepare()])
        post.using(key="k", debounce="1s").enqueue()  # it becomes the job's successor
    with engine.begin() as connection:  # the cancel is neither this transaction's nor this thread's
        assert not contextvars.Context().run(post.using(connection, key="k").enqueue).created
    assert [job.id for job in table.rows()] == [old]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="O4: SQLite has one writer")
def test_replacing_a_locked_job_is_refused(app: App, table: JobTable, engine: sa.Engine) -> None:  # contract: O4
    old = post.using(key="k").enqueue().id
    with engine.begin() as other, engine.connect() as connection, app.bind(connection):
        app.jobs.update(old, priority=1, connection=other)
        app.jobs.cancel(key="k")
        with pytest.raises(InvalidState):
            post.using(key="k").enqueue()
    assert (table.states([old]), table.cancels()) == (["pending"], {})


@pytest.mark.parametrize("state", [None, "pending", "running"])
def test_cancel_by_key_finds_a_job_that_is_newer_than_the_transaction(app: App, engine: sa.Engine, state: Any) -> None:
    # contract: O4
    with engine.begin() as connection, app.bind(connection):
        connection.scalar(sa.text("SELECT COUNT(*) FROM rowlock_job"))  # the snapshot
        late, other = (post.using(key=key, detached=True).enqueue().id for key in ("k", "other"))
        only: Any = {"state": state} if state else {}
        assert [app.jobs.cancel(key="k", **only).count for _ in range(2)] == [state != "running", 0]
    assert (app.jobs.get(late).state == "cancelled", app.jobs.get(other).state) == (state != "running", "pending")


async def test_cancel_frees_the_key_in_an_async_transaction(app: App, table: JobTable, async_engine: Any) -> None:
    # contract: O4, E4
    try:
        old = await post.using(key="k").aenqueue()
        async with async_engine() as engine, engine.begin() as connection:
            await app.jobs.acancel(old.id, connection=connection)
            new = await post.using(connection, key="k").aenqueue()
            assert new.created
    finally:
        await app.aclose()
    assert table.states([old.id, new.id]) == ["cancelled", "pending"]


@pytest.mark.databases("mariadb", "mysql", reason="E4: on other databases, each statement sees all earlier commits")
def test_cancel_from_a_stale_snapshot_sees_running_jobs(app: App, table: JobTable, engine: sa.Engine) -> None:
    # contract: O4, E4
    claimed, ended, replayed, gone = table.add(4)
    table.change(replayed, state="dead")
    with Session(engine) as session, session.begin():
        session.execute(sa.text("SELECT COUNT(*) FROM rowlock_job"))  # the snapshot
        now = table.now()
        table.change(claimed, state="running", lease_expires_at=now + timedelta(minutes=1), token="t")
        table.change(ended, state="succeeded", finished_at=now)
        table.change(replayed, state="pending")
        table.change(gone, state="running", lease_expires_at=now + timedelta(minutes=1), token="t")
        assert app.jobs.cancel(claimed, connection=session) is State.RUNNING
        assert app.jobs.cancel(replayed, connection=session) is State.CANCELLED
        with pytest.raises(InvalidState, match="succeeded"):
            app.jobs.cancel(ended, connection=session)
        with table.db.engine().connect() as other:  # what is in flight is not locked
            other.exec_driver_sql("SET innodb_lock_wait_timeout = 1")
            other.execute(schema.job.update().where(schema.job.c.id == claimed).values(headers="{}"))
            for _ in range(2):  # cancelling another job doesn't wait either
                assert app.jobs.cancel(gone) is State.RUNNING
        late = post.using(detached=True).enqueue()
        assert app.jobs.cancel(late.id, connection=session) is State.CANCELLED
    assert table.states([claimed, ended, replayed, late.id]) == ["running", "succeeded", "cancelled", "cancelled"]


@pytest.mark.databases("mariadb", "mysql", reason="E4: on other databases, each statement sees all earlier commits")
def test_a_replay_deletes_a_cancel_request_that_its_snapshot_hides(
    app: App, table: JobTable, engine: sa.Engine
) -> None:
    # contract: O4, O2
    [lease] = table.running()
    with Session(engine) as other_session, Session(engine) as session, session.begin():
        app.jobs.cancel(lease.id, connection=other_session)
        table.change(lease.id, state="dead", lease_expires_at=None)
        session.execute(sa.text("SELECT COUNT(*) FROM rowlock_job"))  # the snapshot
        other_session.commit()
        assert app.jobs.replay(state="dead", connection=session, dry_run=True) == BulkResult(1, 0, unknown=1)
        assert table.cancels() == {lease.id: None}
        assert app.jobs.replay(lease.id, connection=session) == BulkResult(1, 0, unknown=1)
        [other] = table.running()
        assert app.jobs.cancel(other.id) is State.RUNNING  # the open transaction doesn't block other cancels
    assert (table.states([lease.id]), table.cancels()) == (["pending"], {other.id: None})


def test_cancel_works_on_a_connection_in_autocommit_mode(
    app: App, table: JobTable, engine: sa.Engine
) -> None:  # contract: O4, E2
    [id_], [lease] = table.add(), table.running()
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        assert app.jobs.cancel(id_, connection=connection) is State.CANCELLED
        assert app.jobs.cancel(lease.id, connection=connection) is State.RUNNING
    assert (table.states([id_]), table.cancels()) == (["cancelled"], {lease.id: None})


async def test_cancel_works_from_a_coroutine(app: App, table: JobTable, async_engine: Any) -> None:  # contract: O4
    ids, [lease] = table.add(3), table.running()
    try:
        async with async_engine() as engine:
            async with engine.connect() as connection:
                assert await app.jobs.acancel(state="pending", queue="default", connection=connection) == BulkResult(
                    3, 0
                )
                assert await app.jobs.acancel(lease.id, connection=connection) is State.RUNNING
                await connection.rollback()
            async with engine.begin() as connection:
                assert await app.jobs.acancel(ids[0], connection=connection) is State.CANCELLED
        assert await app.jobs.acancel(ids[1]) is State.CANCELLED
        assert await app.jobs.acancel(state="running", queue="default", dry_run=True) == BulkResult(1, 0)
        with pytest.raises(NotFound):
            await app.jobs.acancel(10_000)
    finally:
        await app.aclose()
    assert (table.states(ids), table.cancels()) == (["cancelled", "cancelled", "pending"], {})


async def test_tasks_that_share_a_session_are_told_so(app: App, table: JobTable, async_engine: Any) -> None:
    # contract: O4
    async with async_engine() as engine, AsyncSession(engine) as session:
        with app.bind(session):
            _, error = await asyncio.gather(*map(app.jobs.acancel, table.add(2)), return_exceptions=True)
    await app.aclose()
    assert "another task is using your session" in str(error)


def test_another_database_is_refused(app: App, table: JobTable) -> None:  # contract: O4, E3
    [id_] = table.add()
    other = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    with other.connect() as connection, pytest.raises((WrongDatabase, NotMigrated)):
        app.jobs.cancel(id_, connection=connection)
    other.dispose()
    assert table.states([id_]) == ["pending"]


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E4: SQLite has one writer at a time")
def test_cancel_waits_only_for_a_cancel_of_the_same_job_with_a_timeout(
    app: App, table: JobTable, engine: sa.Engine
) -> None:
    # contract: O4
    app.databases["default"].wait_ms = 300
    app.close()  # reconnect with the shorter timeout
    first, second = table.running(2)
    with Session(engine) as session, session.begin():
        app.jobs.cancel(first.id, connection=session)
        with pytest.raises(DatabaseBusy, match="Another transaction"):
            app.jobs.cancel(first.id)
        assert app.jobs.cancel(second.id) is State.RUNNING
    assert list(table.cancels()) == [first.id, second.id]


@pytest.mark.databases("sqlite", reason="E4: only SQLite locks the whole database")
def test_a_locked_file_is_reported_as_busy(app: App, table: JobTable, database: Database) -> None:
    # contract: O4
    app.databases["default"].wait_ms = 100
    app.close()
    [lease] = table.running()
    with Blocker(database) as blocker:
        blocker.begin()
        with pytest.raises(DatabaseBusy, match="Another transaction"):
            app.jobs.cancel(lease.id)
    assert app.jobs.cancel(lease.id) is State.RUNNING


def test_each_cancel_call_is_audited_once(app: App, table: JobTable) -> None:  # contract: O4, O6
    table.add(250, queue="a")
    [lease] = table.running()
    app.jobs.cancel(lease.id, by="ada")
    app.jobs.cancel(queue="a")
    with pytest.raises(NotFound):
        app.jobs.cancel(10_000)
    told = [(item.action, dict(item.detail), item.count, item.by) for item in app.audit.list().items]
    assert told == [("cancel", {"queue": "a"}, 250, None), ("cancel", {"id": lease.id}, 1, "ada")]


# --- explain, and the command -----------------------------------------------------------------------------------------


def test_explain_tells_who_asked_and_when(app: App, table: JobTable) -> None:  # contract: O4, H4
    [lease], [lost] = table.running(), table.running(lease=timedelta(seconds=-1))
    [back] = table.add()
    for id_ in (lease.id, lost.id):
        app.jobs.cancel(id_, by="ada")
    with table.db.engine().connect() as connection:
        table.db.dialect.note_cancels(connection, table.db, [back], None)
    found = {id_: app.jobs.explain(id_) for id_ in (lease.id, lost.id, back)}
    assert [one.reason for one in found.values()] == ["running", "lease_expired", "cancel_asked"]
    for one in found.values():
        assert abs(table.now() - one.facts["cancel_asked_at"]) < timedelta(minutes=1)  # pyright: ignore[reportOperatorIssue]
    assert "ada asked at 20" in found[lease.id].sentence
    assert "it becomes cancelled within 5 s" in found[lost.id].sentence
    assert found[lost.id].facts["next"] == "cancelled"
    assert "somebody asked at 20" in found[back].sentence
    table.db.run(apply_cancels)
    assert app.jobs.explain(back).reason == "cancelled"


PROGRAM = """
import os
from rowlock import App, JobGroup
jobs = JobGroup()
@jobs.job(name="post", max_attempts=3, timeout=5)
def post() -> None: ...
app = App(os.environ["ROWLOCK_TEST_URL"], include=[jobs])
"""


@pytest.fixture
def cli(
    app: App, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Callable[..., Result]]:
    monkeypatch.setenv("ROWLOCK_TEST_URL", database.url)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setenv("ROWLOCK_APP", "program:app")
    with commands(capsys, tmp_path) as run:
        yield lambda *arguments: run("jobs", "cancel", *arguments)


def test_the_cancel_command(cli: Callable[..., Result], table: JobTable) -> None:  # contract: O4
    ids, [lease], [ended] = table.add(4, queue="a"), table.running(), table.add(state="dead", finished_at=table.now())
    assert cli(str(ids[0]), "--dry-run").out == f"job {ids[0]} would be cancelled\n"
    assert cli(str(ids[0])).out == f"job {ids[0]} is cancelled\n"
    assert "worker is asked to stop it" in cli(str(lease.id), "--by", "ada").out
    assert cli(str(lease.id), "--json").json == {"id": lease.id, "state": "running", "dry_run": False}
    assert "it is dead" in cli(str(ended)).sentence
    assert "Pass an ID or a filter" in cli("--yes").sentence
    assert "either an ID or filters" in cli(str(lease.id), "--queue", "a").sentence
    assert "3 jobs would be cancelled" in cli("--queue", "a", "--dry-run").out
    assert "Add --yes" in cli("--queue", "a").sentence
    assert cli("--queue", "a", "--limit", "1", "--yes", "--json").json == {
        "count": 1,
        "conflicts": 0,
        "dry_run": False,
    }
    assert "2 jobs cancelled" in cli("--state", "pending", "--queue", "a", "--yes").out
    assert table.states(ids) == ["cancelled"] * 4
    assert table.cancels() == {lease.id: "ada"}
