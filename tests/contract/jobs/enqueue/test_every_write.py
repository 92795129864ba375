"""Every public write, on every kind of connection, commits and rolls back with its caller or is refused (E2)."""

import inspect
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from rowlock import App, Context, Lease, QueueTable
from rowlock.errors import (
    ArgumentError,
    ConnectionTypeError,
    DatabaseBusy,
    DatabaseUnavailable,
    NotFound,
    WrongDatabase,
)
from rowlock.testing import TestApp
from support.databases import Database, SQLite
from support.django_site import Site, all_drivers
from support.drivers import connect, done
from support.proxy import Proxy
from support.writes import DAILY, Writes

pytestmark = pytest.mark.sql("postgresql")

SQLALCHEMY: dict[str, Callable[[Any], Any]] = {
    "session": Session,
    "scoped": lambda engine: scoped_session(sessionmaker(engine)),
    "connection": lambda engine: engine.connect(),
    "async-session": AsyncSession,
    "async-scoped": lambda engine: async_scoped_session(async_sessionmaker(engine), lambda: None),
    "async-connection": lambda engine: engine.connect(),
}
PLAIN = {
    "sqlite": ["sqlite3"],
    "postgresql": ["psycopg", "psycopg-async", "psycopg2", "asyncpg", "asyncpg-pool"],
    "mariadb": ["pymysql", "MySQLdb"],
    "mysql": ["pymysql", "MySQLdb"],
}
KINDS = [
    pytest.param(dialect, kind, marks=() if kind in ("session", "asyncpg") else pytest.mark.rest)
    for dialect, drivers in PLAIN.items()
    for kind in (*SQLALCHEMY, *drivers)
]
NO_WRITES = {
    "app": """
        actor before_enqueue bind check close dashboard declare enqueue health in_schema include job lifecycle
        lifespan limit load metrics middleware migrate on on_failure on_load queue retention_floor retention_guard
        run_burst schedule send_task status stop subscribe task worker worker_thread
    """,
    "job": "apply_async defer defer_async delay prepare published result send using wait_result",
    "jobs": "attempts counts explain failures payload result",
    "queues": "dead_rows purge replay",  # these changes commit in chunks, and take no connection
    "retention": "plan violations",
}
"""The public methods besides `get` and `list` that read, declare, migrate, run workers or only raise advice."""
ORDER = "INSERT INTO business VALUES (1)"


class Alchemy:
    """A SQLAlchemy session or connection, with the methods of `support.drivers.Caller`."""

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    async def begin(self) -> None: ...

    async def sql(self, statement: str) -> None:
        await done(self.raw.execute(sa.text(statement)))

    async def end(self, how: str) -> None:
        await done(getattr(self.raw, how)())


@asynccontextmanager
async def caller(kind: str, database: Database) -> AsyncIterator[Any]:
    if kind not in SQLALCHEMY:
        async with connect(kind, database.sync_url) as own:
            yield own
        return
    engine = create_async_engine(database.async_url) if "async" in kind else sa.create_engine(database.sync_url)
    raw = await done(SQLALCHEMY[kind](engine))
    try:
        yield Alchemy(raw)
    finally:
        await done(raw.close())
        await done(engine.dispose())


@pytest.fixture
def writes(app_factory: Callable[..., App], database: Database) -> Writes:
    app = app_factory()
    with database.connect() as conn:
        conn.exec_driver_sql("CREATE TABLE business (n integer)")
    return Writes(app)


def orders(database: Database) -> int:
    with database.connect() as conn:
        return conn.exec_driver_sql("SELECT count(*) FROM business").scalar_one()


def subscription(app: App, database: Database) -> Any:
    types = {"id": sa.Integer, "payload": sa.Text, "lease": sa.DateTime, "token": sa.String(64)}
    columns = [sa.Column(name, type, primary_key=name == "id") for name, type in types.items()]
    table = sa.Table("business", sa.MetaData(), *columns)

    @app.subscribe(QueueTable(table, **{name: name for name in types}, claim=Lease()), timeout=30)
    def answer(text: str) -> None: ...

    with database.connect() as conn:
        table.create(conn)
    return answer


def test_every_public_method_has_a_row_or_is_no_write() -> None:
    # contract: E2
    writes = Writes(App("sqlite:///unused.db"))
    unlisted = {}
    for name, owner in writes.owners().items():
        methods = {each for each, _ in inspect.getmembers(type(owner), inspect.isfunction) if not each.startswith("_")}
        known = {"get", "list", *NO_WRITES.get(name, "").split()}
        known |= {f"a{each}" for each in known}
        for is_async in (False, True):
            tested = (writes.rows[each].method.partition(".") for each in writes.names(is_async=is_async))
            known |= {"a" * is_async + method for of, _, method in tested if of == name}
        unlisted[name] = " ".join(sorted(methods - known))
    assert {name: methods for name, methods in unlisted.items() if methods} == {}


@pytest.mark.parametrize(("dialect", "kind"), KINDS)
async def test_each_write_joins_a_given_or_bound_connection(writes: Writes, database: Database, kind: str) -> None:
    # contract: E2
    app, is_async = writes.app, "async" in kind
    served = [name for name in writes.names(is_async=is_async) if name != "batch" or kind in SQLALCHEMY]
    refused = [(name, not is_async) for name in writes.names(is_async=not is_async)]
    refused += [] if "batch" in served else [("batch", is_async)]
    async with caller(kind, database) as own:
        # A given connection wins over a bound one, so that session needs no engine.
        for before, (bound, how) in enumerate([(Session(), {"connection": own.raw}), (own.raw, {})]):
            writes.prepare()
            with app.bind(bound):
                for name, form in refused:
                    with pytest.raises(ConnectionTypeError):
                        await done(writes.call(name, is_async=form, **how))
                await own.end("commit")
                for name in served:  # each is the first statement of its transaction
                    await own.begin()
                    await done(writes.call(name, is_async=is_async, **how))
                    await own.sql(ORDER)
                    await own.end("rollback")
                await own.begin()
                await own.sql(ORDER)
                assert writes.committed() == set()
                for name in served:
                    await done(writes.call(name, is_async=is_async, **how))
                assert (writes.committed(), orders(database)) == (set(), before)
                await own.end("commit")
            assert (writes.committed(), orders(database)) == (set(served), before + 1)
    await app.aclose()


@pytest.mark.databases("sqlite", reason="E2: the choice of a connection doesn't depend on the database")
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
async def test_a_prepared_call_brings_its_connection(writes: Writes, database: Database, is_async: bool) -> None:
    # contract: E2, T10
    app, work, prefix = writes.app, writes.work, "a" * is_async
    takers: dict[str, Callable[[Any], Any]] = {
        "many": lambda call: getattr(app, f"{prefix}enqueue_many")([call.using(key="d").prepare()]),
        "many of a job": lambda call: getattr(work, f"{prefix}enqueue_many")([call.using(key="b").prepare()]),
        "put": lambda call: getattr(app.schedules, f"{prefix}put")("put", call.prepare(), DAILY),
        "batch": lambda call: getattr(writes, f"_{prefix}batch")(call.prepare()),
    }
    writes.prepare()
    async with caller("async-connection" if is_async else "connection", database) as own:
        for take in takers.values():
            await done(take(work.using(own.raw)))
        assert writes.committed() == set()
        await own.end("commit")
    assert writes.committed() == set(takers)
    await app.aclose()


@pytest.mark.databases("sqlite", reason="E3: test_installation_id.py has each database's check")
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
async def test_each_write_refuses_a_connection_to_another_database(
    writes: Writes, tmp_path: Path, is_async: bool
) -> None:
    # contract: E3
    elsewhere = SQLite(tmp_path / "elsewhere.db")
    with closing(App(elsewhere.url)) as other:
        other.migrate()
    writes.prepare()
    async with caller("async-connection" if is_async else "connection", elsewhere) as own:
        for name in writes.names(is_async=is_async):
            with pytest.raises(WrongDatabase):
                await done(writes.call(name, is_async=is_async, connection=own.raw))
    assert writes.committed() == set()
    await writes.app.aclose()


@pytest.mark.rest
@pytest.mark.parametrize("kind", ["session", "async-session"])
async def test_each_write_commits_at_once_if_detached_or_alone(writes: Writes, database: Database, kind: str) -> None:
    # contract: E2
    app, is_async = writes.app, "async" in kind
    async with caller(kind, database) as own:
        for detached in (True, False):
            writes.prepare()
            with app.bind(own.raw) if detached else nullcontext():
                for name in writes.names(is_async=is_async):
                    with pytest.raises(ArgumentError):
                        await done(writes.call(name, is_async=is_async, connection=own.raw, detached=True))
                    await done(writes.call(name, is_async=is_async, detached=detached))
                    assert name in writes.committed()
    await app.aclose()


@pytest.mark.rest
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_each_write_joins_a_transactional_job(writes: Writes, database: Database, is_async: bool) -> None:
    # contract: E7
    app, names = writes.app, writes.names(is_async=is_async)

    def in_sync(ctx: Context, divisor: int) -> None:
        ctx.connection.exec_driver_sql(ORDER)
        for name in names:
            writes.call(name)
        divmod(1, divisor)

    async def in_async(ctx: Context, divisor: int) -> None:
        await ctx.aconnection.exec_driver_sql(ORDER)
        for name in names:
            await writes.call(name, is_async=True)
        divmod(1, divisor)

    job = app.job(name="all", max_attempts=1, timeout=120, transactional=True)(in_async if is_async else in_sync)
    with TestApp(app, engine=database.url, allow_failures=True) as t:
        t._begin_schedules = AsyncMock()  # it would refuse the schedule that waits to be accepted
        writes.prepare()
        for divisor, error, expected in ((0, "ZeroDivisionError", set()), (1, None, set(names))):
            id = job.enqueue(divisor).id
            t.drain(job=job, schedules=False)
            assert (app.jobs.get(id).error_class, writes.committed(), orders(database)) == (error, expected, divisor)


@pytest.mark.rest
@all_drivers
def test_each_write_joins_djangos_transaction(database: Database, driver: str, tmp_path: Path) -> None:
    # contract: E2
    script = """
        from contextlib import contextmanager
        import pytest
        from asgiref.sync import async_to_sync
        from rowlock.errors import ConnectionTypeError
        from support.writes import Writes

        writes = Writes(app)

        @contextmanager
        def atomic(end):
            with transaction.atomic():
                yield
                transaction.set_rollback(end == "rollback")

        @contextmanager
        def manual(end):
            transaction.set_autocommit(False)
            yield
            getattr(transaction, end)()
            transaction.set_autocommit(True)

        @async_to_sync
        async def acall(name, **how):
            await writes.call(name, is_async=True, **how)

        for block, call in ((atomic, writes.call), (atomic, acall), (manual, writes.call)):
            writes.prepare()
            Note.objects.all().delete()
            names = writes.names(is_async=call is acall)
            if call is acall:
                names.remove("batch")
                with block("commit"), pytest.raises(ConnectionTypeError):
                    call("batch")
            for end, expected in (("rollback", (set(), 0)), ("commit", (set(names), 1))):
                with block(end):
                    Note.objects.create(text="order")
                    for name in names:
                        call(name)
                    assert writes.committed() == set(), writes.committed()
                assert (writes.committed(), Note.objects.count()) == expected, expected[0] ^ writes.committed()

        writes.prepare()
        for name in writes.rows:
            with atomic("rollback"):
                writes.call(name, detached=True)
            assert name in writes.committed(), name
    """
    with Site(tmp_path, database.url, driver) as site:
        site.run(script, migrate=True)


@pytest.mark.parametrize(("dialect", "kind"), KINDS)
async def test_a_queue_tables_insert_joins_a_given_connection(app: App, database: Database, kind: str) -> None:
    # contract: E2 Q12
    answer = subscription(app, database)
    async with caller(kind, database) as own:
        for end in ("rollback", "commit"):
            with nullcontext() if kind in SQLALCHEMY else pytest.raises(ConnectionTypeError):
                await done((answer.ainsert if "async" in kind else answer.insert)("7", connection=own.raw))
            await own.end(end)
    assert orders(database) == (kind in SQLALCHEMY)


def test_an_update_by_key_changes_exactly_one_job(app: App, ping: Any) -> None:
    # contract: E2 Z1
    work = Writes(app).work
    ids = [job.using(key="k", priority=1).enqueue().id for job in (ping, work)]
    for wrong in ({}, {"key": "k"}, {"job": "ping"}, {"id": ids[0], "key": "k"}, {"id": ids[0], "job": "work"}):
        with pytest.raises(ArgumentError):
            app.jobs.update(priority=2, **wrong)
    with pytest.raises(NotFound):
        app.jobs.update(key="other", priority=2)
    app.jobs.update(job="work", key="k", priority=3)
    assert [app.jobs.get(id).priority for id in ids] == [1, 3]


# --- errors -----------------------------------------------------------------------------------------------------------

one_writer = pytest.mark.databases("sqlite", reason="E2: only there does one transaction block every write")
has_server = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E2: SQLite has no server")


async def unexpected_errors(writes: Writes, expected: type[Exception], *, is_async: bool, **how: Any) -> dict[str, Any]:
    """Make every write. Return what those did that haven't raised the expected error."""
    found = {}
    for name in writes.names(is_async=is_async):
        try:
            found[name] = await done(writes.call(name, is_async=is_async, **how))
        except expected:
            pass
        except Exception as error:
            found[name] = error
    found.pop("reuse the key", None)  # without its cancel, it is a duplicate, which may need no write
    return found


@one_writer
@pytest.mark.rest
async def test_each_write_reports_a_busy_sqlite(app_factory: Callable[..., App], database: Database) -> None:
    # contract: E2
    app = app_factory(settings={"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 10}})
    writes = Writes(app)
    writes.prepare()
    answer = subscription(app, database)
    with closing(sqlite3.connect(str(database.sync_url.database))) as other:
        other.execute("BEGIN IMMEDIATE")
        for kind, insert in (("connection", answer.insert), ("async-connection", answer.ainsert)):
            is_async = "async" in kind
            assert await unexpected_errors(writes, DatabaseBusy, is_async=is_async) == {}
            async with caller(kind, database) as own:
                await own.sql("PRAGMA busy_timeout = 0")
                assert await unexpected_errors(writes, DatabaseBusy, is_async=is_async, connection=own.raw) == {}
                with pytest.raises(DatabaseBusy):
                    await done(insert("7", connection=own.raw))
    assert writes.committed() == set()
    await app.aclose()


@one_writer
@pytest.mark.rest
def test_each_write_reports_a_busy_sqlite_under_django(database: Database, tmp_path: Path) -> None:  # contract: E2
    settings = 'DB["OPTIONS"] = {"timeout": 0, "transaction_mode": "IMMEDIATE"}'
    script = """
        import sqlite3
        import pytest
        from rowlock.errors import DatabaseBusy
        from support.writes import Writes

        app.databases["default"].wait_ms = 10
        writes = Writes(app)
        writes.prepare()
        other = sqlite3.connect(connection.settings_dict["NAME"])
        other.execute("BEGIN IMMEDIATE")
        for name in writes.rows.keys() - {"reuse the key"}:
            with pytest.raises(DatabaseBusy):
                writes.call(name)
    """
    with Site(tmp_path, database.url, settings=settings) as site:
        site.run(script, migrate=True)


async def test_a_first_migration_reports_a_busy_sqlite(tmp_path: Path) -> None:  # contract: E2
    path = tmp_path / "shop.db"
    app = App(settings={"database": {"default": {"url": f"sqlite:///{path}"}}, "job": {"lock_wait_ms": 10}})
    with closing(app), closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        for migrate in (app.migrate, app.amigrate):
            with pytest.raises(DatabaseBusy):
                await done(migrate())


@has_server
@pytest.mark.rest
async def test_each_write_reports_an_unreachable_server(
    migrated_database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E2
    monkeypatch.setattr("rowlock.store.connections.pool.FIRST_BACKOFF_S", 0.0)
    with Proxy(migrated_database.url) as proxy:
        writes = Writes(app := App(proxy.url))
        writes.prepare()
        proxy.mode("reset")
        for is_async, migrate in ((False, app.migrate), (True, app.amigrate)):
            assert await unexpected_errors(writes, DatabaseUnavailable, is_async=is_async) == {}
            with pytest.raises(DatabaseUnavailable):
                await done(migrate())
        await app.aclose()


@has_server
@pytest.mark.rest
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
async def test_a_batch_reports_a_server_that_is_lost_meanwhile(migrated_database: Database, is_async: bool) -> None:
    # contract: E2
    async def fill(then: Callable[[], Any]) -> None:
        proxy.mode("pass")
        block = app.batch(work)
        async with block if is_async else nullcontext():
            with nullcontext() if is_async else block:
                await done(then())

    def lose_server() -> Any:
        proxy.mode("reset")
        return work.aenqueue() if is_async else work.enqueue()

    def fail_elsewhere() -> None:
        raise sa.exc.OperationalError("SELECT 1", None, OSError(), connection_invalidated=True)

    with Proxy(migrated_database.url) as proxy:
        work = Writes(app := App(proxy.url)).work
        with pytest.raises(sa.exc.OperationalError):  # the application's own error stays as it is
            await fill(fail_elsewhere)
        with pytest.raises(DatabaseUnavailable):
            await fill(lose_server)
        await app.aclose()
