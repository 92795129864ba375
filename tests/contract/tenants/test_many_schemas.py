"""One application and one worker for a list of schemas."""

import asyncio
import logging
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import sqlalchemy as sa

from rowlock import App, Context, Every
from rowlock.cli.logs import TextFormatter
from rowlock.errors import DatabaseError, NotFound, SettingsError, StartRefused, WrongDatabase
from rowlock.store.wakeups import THROTTLED_S
from rowlock.testing import TestApp
from rowlock.worker.claim import slot_pool
from rowlock.worker.maintenance.tenant_poller import GroupPoller
from support.cli import commands
from support.databases import Database
from support.metrics import counted
from support.stops import is_asked_to_stop
from support.visitor import Visitor, by_name
from support.waiting import BOUND, wait_until, wait_until_async, work_for

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V3: SQLite has no schemas")
POSTGRESQL = pytest.mark.databases("postgresql", reason="V4: the worker's logic is the same on each server")
MakeApp = Callable[..., App]


def run(engine: sa.Engine, *statements: str) -> list[Any]:
    """Return the first column of the last statement."""
    with engine.begin() as conn:
        results = [conn.execute(sa.text(statement)) for statement in statements]
        return list(results[-1].scalars()) if results[-1].returns_rows else []


@pytest.fixture
def names(database: Database, engine: sa.Engine) -> Iterator[list[str]]:
    """The names of two schemas. On MySQL, they are global."""
    found = ["a", "b"] if engine.name == "postgresql" else [f"{database.parsed.database}{each}" for each in "ab"]
    yield found
    if engine.name != "postgresql":
        run(engine, *(f"DROP SCHEMA IF EXISTS `{name}`" for name in found))


@pytest.fixture
def make_app(names: list[str], app_factory: MakeApp, database: Database) -> MakeApp:
    def make(*, migrate: bool = True, db: Any = None, **settings: Any) -> App:
        settings["database"] = {"default": {"url": database.url, "schemas": names, **(db or {})}}
        return app_factory(migrate=migrate, settings=settings, max_attempts=3, timeout=60)

    return make


def recorder(app: App) -> tuple[Any, list[str | None]]:
    """Declare a job that appends its schema to the returned list."""
    seen: list[str | None] = []

    @app.job(name="record")
    async def record(ctx: Context) -> None:
        seen.append(ctx.schema)

    return record, seen


# contract: V3
@SERVERS
@pytest.mark.core
@pytest.mark.rest
def test_a_job_commits_runs_and_enqueues_in_its_schema(make_app: MakeApp, names: list[str], engine: sa.Engine) -> None:
    app, (a, b) = make_app(), names
    record, seen = recorder(app)

    @app.job(name="bill", transactional=True, keep_result=60, lock="one")
    def bill(ctx: Context, order: int) -> int:
        ctx.connection.execute(sa.text("INSERT INTO invoice VALUES (:n)"), {"n": order})
        record.enqueue()
        if ctx.schema == a:
            record.using(schema=b).enqueue()
        return order

    for name in names:
        run(engine, f"CREATE TABLE {name}.invoice (n int)")
    with engine.connect() as conn:
        ids = [bill.using(conn, schema=name, key="k").enqueue(n).id for n, name in enumerate(names)]
        conn.commit()
        bill.using(conn, schema=a).enqueue(9)
        conn.rollback()
    with pytest.raises(WrongDatabase, match="names none"):
        bill.result(ids[0])
    with app.in_schema(None), pytest.raises(NotFound):
        bill.result(ids[0])
    with app.in_schema(a), app.worker_thread():  # the block must not reach the handlers
        with app.in_schema(None):
            record.enqueue()
        for n, name in enumerate(names):
            with app.in_schema(name):
                assert bill.wait_result(ids[n], timeout=BOUND) == n
        wait_until(lambda: len(seen) == 4)
    assert Counter(seen) == {None: 1, a: 1, b: 2}
    assert [run(engine, f"SELECT n FROM {name}.invoice") for name in names] == [[0], [1]]
    assert app.metrics()["rowlock_settled"].value() == 6


# contract: V3
@SERVERS
async def test_a_batch_stays_in_the_schema_of_its_callback(
    make_app: MakeApp, names: list[str], database: Database
) -> None:
    main = "jobs" if database.dialect == "postgresql" else database.parsed.database
    app, (a, b) = make_app(db={"schema": main}), names
    record, seen = recorder(app)
    async with app.batch(then=record.using(schema=b)) as batch:
        await record.using(batch=batch).aenqueue()
        await record.using(schema=main).aenqueue()
        with pytest.raises(WrongDatabase, match="batch"):
            await record.using(batch=batch, schema=a).aenqueue()
    async with app.lifespan():
        await wait_until_async(lambda: len(seen) == 3)
    assert Counter(seen) == {None: 1, b: 2}


# contract: V3
def test_unlisted_and_mixed_schemas_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def make(schemas: object, url: str = "postgresql://nowhere/db") -> App:
        return App(url, settings={"database": {"default": {"schemas": schemas}}}, max_attempts=1, timeout=1)

    monkeypatch.setenv("TENANTS", "a, b,a")
    app = make({"env": "TENANTS"})
    assert app.schemas == ("a", "b")
    record, _ = recorder(app)
    with pytest.raises(WrongDatabase, match=r"no schema 'c'. Add it to database\.default\.schemas"):
        record.using(schema="c").enqueue()
    with pytest.raises(WrongDatabase, match="no schema 'c'"), app.in_schema("c"):
        pass
    with pytest.raises(WrongDatabase, match="separately"):
        app.enqueue_many([record.using(schema=name).prepare() for name in "ab"])
    for wrong in "a", ['a"b'], [1], ["x" * 64], ["ü" * 32]:
        with pytest.raises(SettingsError, match=r"database\.default\.schemas"):
            make(wrong)
    with pytest.raises(SettingsError, match="also the name of a database"):
        _ = make(["default"]).schemas
    with pytest.raises(SettingsError, match="SQLite has no schemas"):
        make(["a"], "sqlite:///none.db").migrate()


# contract: V4
@POSTGRESQL
async def test_schemas_share_the_slots_fairly(make_app: MakeApp) -> None:
    app, running = make_app(job={"workers": 4}), list[tuple[str | None, asyncio.Event]]()

    @app.job(name="hold")
    async def hold(ctx: Context) -> None:
        running.append((ctx.schema, done := asyncio.Event()))
        await wait_until_async(lambda: done.is_set() or is_asked_to_stop(ctx))

    hold.using(schema="a").enqueue_many([None] * 30)
    async with app.lifespan():
        await wait_until_async(lambda: len(running) == 4)
        await hold.using(schema="b").aenqueue_many([None] * 30)
        for _ in range(12):
            running.pop(0)[1].set()
            await wait_until_async(lambda: len(running) >= 4)
            assert len(running) == app.metrics()["rowlock_slots"].value() == 4
        assert Counter(schema for schema, _ in running) == {"a": 2, "b": 2}


# contract: V4
@POSTGRESQL
def test_a_blocked_claim_neither_keeps_nor_exceeds_the_slots(
    make_app: MakeApp, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot_pool, "RESERVATION_S", 0.05)
    app = make_app(job={"workers": 1, "lock_wait_ms": 60_000})
    started, release = list[tuple[str | None, int]](), threading.Event()

    @app.job(name="hold")
    def hold(ctx: Context) -> None:
        started.append((ctx.schema, ctx.attempt))
        release.wait(2 * BOUND)

    hold.using(schema="a").enqueue()
    with engine.connect() as mover:
        mover.exec_driver_sql("LOCK a.rowlock_job IN EXCLUSIVE MODE")  # like a move, it blocks only writes
        with app.worker_thread():
            wait_until(
                lambda: run(engine, "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'a.rowlock_job'::regclass")
            )
            hold.using(schema="b").enqueue()
            wait_until(lambda: started)
            mover.rollback()
            wait_until(lambda: app.metrics()["rowlock_settled"].value(outcome="interrupted"))
            assert started == [("b", 1)]
            release.set()
            wait_until(lambda: started == [("b", 1), ("a", 1)])


# contract: V4
@POSTGRESQL
def test_a_broken_schema_stops_no_other_and_is_served_after_its_repair(
    make_app: MakeApp, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    app = make_app()
    record, seen = recorder(app)
    record.using(schema="a").enqueue()
    run(engine, "INSERT INTO a.rowlock_meta (name, value) VALUES ('breaking:future', 'done')")
    run(engine, "DROP SCHEMA b CASCADE")
    with pytest.raises(DatabaseError, match=r"default\.a: .*newer Rowlock"):
        app.migrate()
    record.using(schema="b").enqueue()
    with app.worker_thread():
        assert "no jobs of schema 'a' will run" in caplog.text
        record.using(schema="a").enqueue()
        wait_until(lambda: seen and app.health()["loops"]["claim:default@default.a"]["failures"] > 2)
        assert (seen, app.health()["status"]) == (["b"], "ok")
        run(engine, "ALTER TABLE b.rowlock_job RENAME TO gone")
        run(engine, "DELETE FROM a.rowlock_meta WHERE name = 'breaking:future'")
        wait_until(lambda: seen == ["b", "a", "a"])


# contract: V4
@POSTGRESQL
def test_a_broken_schema_hides_no_other_from_metrics_and_status(make_app: MakeApp, engine: sa.Engine) -> None:
    app = make_app()
    recorder(app)[0].using(schema="b").enqueue()
    run(engine, "DROP SCHEMA a CASCADE")
    metrics = {each.name: each for each in counted(app)}
    assert [metrics["rowlock_schema_readable"].value(database=f"default.{name}") for name in "ab"] == [0, 1]
    assert metrics["rowlock_schema_due_jobs"].value(database="default.b") == metrics["rowlock_jobs"].value() == 1
    assert [each.due for each in app.status().databases] == [0, 1]


# contract: V4
@SERVERS
@pytest.mark.rest
def test_a_locked_schema_hides_no_other_from_metrics_and_status(
    make_app: MakeApp, names: list[str], engine: sa.Engine
) -> None:
    app, (a, b) = make_app(job={"lock_wait_ms": 100}), names
    with ThreadPoolExecutor() as threads, engine.connect() as conn:
        conn.exec_driver_sql(f"LOCK TABLE {a}.rowlock_job" + ("" if engine.name == "postgresql" else " WRITE"))
        try:
            diagnosis = threads.submit(app.status)
            metrics = {each.name: each for each in counted(app)}
            status = diagnosis.result(BOUND)
        finally:
            conn.invalidate()
    assert [metrics["rowlock_schema_readable"].value(database=f"default.{name}") for name in names] == [0, 1]
    assert [each.name for each in status.databases] == ["default", f"default.{b}"]
    assert ["has locked" in each.advice for each in status.problems if each.database == f"default.{a}"] == [True]


# contract: V4
@POSTGRESQL
def test_one_listener_wakes_each_schema(make_app: MakeApp, database: Database) -> None:
    app, client = make_app(job={"poll_ms": 60_000}), make_app(migrate=False)
    (_, seen), (record, _) = recorder(app), recorder(client)
    with app.worker_thread():
        wait_until(lambda: all(app.health()["loops"][f"announcer@default.{name}"]["beat"] for name in "ab"))
        assert wait_until(lambda: sum("LISTEN" in each for each in database.sessions())) == 1
        for name in "ab":
            record.using(schema=name).enqueue()
            wait_until(lambda name=name: name in seen)


# contract: V4
@POSTGRESQL
def test_a_notified_schema_is_not_idle(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupPoller, "work", AsyncMock(return_value=900))  # nothing polls an idle schema
    monkeypatch.setattr("rowlock.worker.maintenance.tenant_poller.MIN_HIBERNATION_S", 900)
    app, attempts = make_app(job={"poll_ms": 50}), list[int]()

    @app.job(name="flaky", backoff=0.1)
    async def flaky(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        if ctx.attempt == 1:
            await work_for(2 * THROTTLED_S)  # outlast the poll that follows a notification
            raise ConnectionError

    with app.worker_thread():
        wait_until(lambda: app.health()["loops"]["claim:default@default.a"]["beat"])
        flaky.using(schema="a").enqueue()
        wait_until(lambda: attempts == [1, 2])


# contract: V4
@POSTGRESQL
def test_a_worker_refuses_an_unlisted_schema_and_the_main_one_in_the_list(make_app: MakeApp, engine: sa.Engine) -> None:
    for app, message in (
        (make_app(migrate=False, runtime={"schemas": ["c"]}), "Schema 'c' isn't listed"),
        (make_app(migrate=False, db={"schemas": run(engine, "SELECT current_schema()")}), "has the main tables"),
    ):
        recorder(app)
        with pytest.raises(StartRefused, match=message), app.worker_thread():
            pass


# contract: V3
@POSTGRESQL
def test_commands_and_the_dashboard_cover_the_schemas(
    make_app: MakeApp, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = make_app(migrate=False)
    record, _ = recorder(app)
    monkeypatch.setitem(sys.modules, "tenants", SimpleNamespace(app=app))
    monkeypatch.setenv("ROWLOCK_APP", "tenants:app")
    with commands(capsys, tmp_path) as cli:
        assert '"b".rowlock_job' in cli("migrate", "--sql", "--schema", "b").out
        migrated = cli("migrate", "--json")
        assert migrated.code == 0, migrated.err
        assert list(migrated.json) == ["default", "default.a", "default.b"]
        record.using(schema="b", queue="of-b").enqueue()
        assert ["of-b" in cli("jobs", "list", "--json", "--schema", name).out for name in "ab"] == [False, True]
        assert cli("schedules", "put", "nightly", "record", "@daily", "--schema", "b").code == 0
        assert [each.database for each in app.schedules.list()] == ["default.b"]
        assert "of-b" in cli("jobs", "list").out
        for command in ("jobs", "replay", "--state", "dead", "--yes"), ("queues", "pause", "default"):
            assert "--all-schemas" in cli(*command).sentence
            assert cli(*command, "--schema", "default").code == 0
        assert "No database or schema 'bb' is configured (did you mean b?" in cli("jobs", "list", "--schema", "bb").err
    visitor = Visitor(app.dashboard(authorize=by_name))
    monkeypatch.setattr("rowlock.web.status_cache.WAIT_S", 600)  # the diagnosis must not outlive the test
    assert "/in/default.b/" in visitor.get("/").text
    assert ["of-b" in visitor.text(f"/in/default.{name}/queues") for name in "ab"] == [False, True]
    assert visitor.get("/in/b/queues").status_code == 404


# contract: V3
@pytest.mark.databases("sqlite", "postgresql", reason="V3: elsewhere, files stand in for the schemas as on SQLite")
@pytest.mark.parametrize("given", ["engine", "connection"])
def test_the_test_kit_has_the_schemas(engine: sa.Engine, given: str) -> None:
    settings = {"database": {"default": {"url": {"env": "UNSET"}, "schemas": ["a", "b"]}}}
    app = App(settings=settings, max_attempts=1, timeout=30)
    record, seen = recorder(app)

    @app.job(name="first", transactional=True)
    def first() -> None:
        record.enqueue()

    with engine.connect() as conn, TestApp(app, **{given: engine if given == "engine" else conn}) as t:
        first.using(schema="b").enqueue()
        assert (t.drain(), seen) == (2, ["b"])
        assert t.enqueued(record) == []
        with app.in_schema("b"):
            t.assert_enqueued(record, count=1)
        if given == "engine":
            with t.worker():
                first.using(schema="a").enqueue()
            assert seen == ["b", "a"]


# contract: V3
@POSTGRESQL
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_handlers_prepared_statements_fit_each_schema(make_app: MakeApp, engine: sa.Engine, driver: str) -> None:
    app, errors = make_app(job={"workers": 1}), list[BaseException]()
    app.on_failure(lambda error, _: errors.append(error))
    insert = sa.text("INSERT INTO invoice VALUES (:state) RETURNING state")

    def write(conn: sa.Connection) -> None:
        for _ in range(7):  # psycopg prepares a statement after five runs
            conn.execute(insert, {"state": "paid"})

    def bill(ctx: Context) -> None:
        write(ctx.connection)

    async def abill(ctx: Context) -> None:
        await ctx.aconnection.run_sync(write)

    job = app.job(name="bill", transactional=True, max_attempts=1)(bill if driver == "psycopg" else abill)
    for name in "a", "b", *run(engine, "SELECT current_schema()"):
        run(engine, f"CREATE TYPE {name}.state AS ENUM ('paid')", f"CREATE TABLE {name}.invoice (state {name}.state)")
    for name in ["a", "b", None] * 2:
        with app.in_schema(name):
            job.enqueue()
    with app.worker_thread():
        wait_until(lambda: app.metrics()["rowlock_settled"].value() == 6)
    assert errors == []


@pytest.fixture
def kit_app() -> App:
    settings = {"database": {"default": {"url": {"env": "UNSET"}, "schema": "main", "schemas": ["a", "b"]}}}
    return App(settings=settings, max_attempts=1, timeout=30)


# contract: V3
@pytest.mark.rest
def test_lists_in_a_schema_show_no_other(kit_app: App) -> None:
    app, (record, _) = kit_app, recorder(kit_app)
    with TestApp(app) as t:
        for name in "ab":
            app.schedules.put(f"of-{name}", record.using(schema=name).prepare(), "0 8 * * *")
        assert len(app.schedules.list()) == 2
        with app.in_schema("b"):
            assert [each.name for each in app.schedules.list()] == ["of-b"]
            assert [each.name for each in app.status().databases] == ["default.b"]
            assert {each.database for each in app.retention.plan()} == {"default.b"}
            t.advance("2d")
            hints = [each.command for each in app.status().problems]
            assert ("schedules", "show", "of-b", "--database", "default.b") in hints


# contract: V3
@pytest.mark.rest
def test_event_listeners_run_in_the_schema_of_their_job(kit_app: App) -> None:
    app, (record, seen) = kit_app, recorder(kit_app)
    app.on("dead")(lambda _: record.enqueue())

    @app.job(name="pay")
    def pay() -> None:
        raise ConnectionError

    with TestApp(app, allow_failures=True) as t, app.in_schema("a"):
        pay.using(schema="b").enqueue()
        pay.using(schema="main").enqueue()
        t.drain()
    assert Counter(seen) == {"b": 1, None: 1}


# contract: V3
@pytest.mark.rest
@pytest.mark.parametrize("name", ["a", "b"])
def test_an_abandoned_generator_leaves_the_current_schema_alone(kit_app: App, name: str) -> None:
    record, seen = recorder(kit_app)

    def stream() -> Generator[None]:
        with kit_app.in_schema("a"):
            yield

    with TestApp(kit_app) as t:
        abandoned = stream()
        copy_context().run(next, abandoned)
        with kit_app.in_schema(name):
            abandoned.close()  # as the garbage collector would, during another request
            record.enqueue()
        t.drain()
    assert seen == [name]


# contract: V3
@POSTGRESQL
def test_a_failure_is_reported_with_its_schema(make_app: MakeApp, caplog: pytest.LogCaptureFixture) -> None:
    app = make_app()
    record, seen = recorder(app)
    app.on_failure(lambda *_: record.enqueue())

    @app.job(name="pay", max_attempts=1)
    def pay() -> None:
        logging.getLogger("shop").warning("paying")
        raise ConnectionError

    pay.using(schema="b").enqueue()
    with app.in_schema("a"), app.worker_thread():
        assert wait_until(lambda: seen) == ["b"]
    lines = "\n".join(map(TextFormatter().format, caplog.records))
    assert "paying [job 1 ('pay') in default.b]" in lines
    assert "job 1 ('pay') in default.b: attempt 1 of 1 failed" in lines
    assert "`rowlock jobs replay 1 --database default.b`" in app.jobs.explain(1, database="b").sentence


# contract: V3
@pytest.mark.rest
@pytest.mark.parametrize("name", ["main", Enum("Tenant", {"A": "a"}, type=str).A])
def test_the_main_schemas_name_and_a_string_enum_name_a_schema(kit_app: App, name: str) -> None:
    record, _ = recorder(kit_app)
    with TestApp(kit_app), kit_app.in_schema(name):
        ids = [record.enqueue().id, record.using(schema=name).enqueue().id]
        assert [kit_app.jobs.get(id, database=name).job for id in ids] == ["record"] * 2


# contract: V3
@SERVERS
def test_features_stay_apart_in_schemas_with_odd_names(make_app: MakeApp, names: list[str]) -> None:
    names[:] = [f"{names[0]} FROM rowlock_job", f"1Ü-{names[1]}"]
    app, seen = make_app(), set[tuple[str | None, str]]()
    app.limit("one", concurrency=1)

    @app.job(name="note", transactional=True, limit="one")
    def note(ctx: Context, text: str) -> None:
        seen.add((ctx.schema, text))

    for name in names:
        with app.in_schema(name):
            note.using(expires=0.001).enqueue("expired")
            for text in "replaced", f"debounced {name}":
                note.using(key="k", debounce=0.001).enqueue(text)
            app.schedules.put("tick", note.prepare(f"scheduled {name}"), Every(1))
    app.queues.pause("default", database=names[1])
    first, second = ({(name, f"{kind} {name}") for kind in ("debounced", "scheduled")} for name in names)
    with app.worker_thread():
        wait_until(lambda: seen == first)
        app.queues.resume("default", database=names[1])
        wait_until(lambda: seen == first | second)
        wait_until(lambda: all(app.jobs.get(1, database=name).state == "cancelled" for name in names))


# contract: V4
@POSTGRESQL
def test_a_schema_that_is_dropped_and_created_again_is_served(make_app: MakeApp, engine: sa.Engine) -> None:
    app = make_app()
    record, seen = recorder(app)

    def run_job() -> None:
        with engine.begin() as conn:
            id = record.using(conn, schema="a").enqueue().id
        wait_until(lambda: app.jobs.get(id, database="a").state == "succeeded")

    def drop() -> bool:
        with suppress(sa.exc.OperationalError):  # it can deadlock with a poll
            return not run(engine, "DROP SCHEMA a CASCADE")
        return False

    with app.worker_thread():
        run_job()
        wait_until(drop)
        make_app()
        run_job()
    assert seen == ["a", "a"]


# contract: V4 K6
@POSTGRESQL
async def test_the_lifespan_can_enqueue_in_a_new_schema(
    app_factory: MakeApp, names: list[str], database: Database
) -> None:
    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        await record.using(schema=names[0]).aenqueue()
        yield

    settings = {"database": {"default": {"url": database.url, "schemas": names}}}
    app = app_factory(migrate=False, settings=settings, max_attempts=1, timeout=60, lifespan=lifespan)
    record, seen = recorder(app)
    async with app.worker():
        await wait_until_async(lambda: seen == names[:1])
    await app.aclose()
