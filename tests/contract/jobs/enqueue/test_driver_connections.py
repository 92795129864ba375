"""Enqueues and signals join the transaction of a plain driver's connection, and leave it as it was (E2)."""

import asyncio
import gc
import json
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup, Signal
from rowlock.errors import ConnectionTypeError, DatabaseBusy, EncodeError, TransactionConflict, WrongDatabase
from support import pooler
from support.databases import Database, SQLite, make_database
from support.drivers import TEXT, Caller, connect
from support.pooler import pooled
from support.proxy import Proxy
from support.urls import plain
from support.waiting import wait_until_async

pytestmark = [pytest.mark.sql("postgresql"), pytest.mark.rest]

APPROVAL = Signal[str]("approval")
POSTGRESQL = ["psycopg", "psycopg-async", "psycopg2", "asyncpg", "asyncpg-pool"]
POOLED = ["psycopg-pgbouncer", "psycopg-async-pgbouncer", "asyncpg-pgbouncer"]
MYSQL = ["pymysql", "MySQLdb"]


def drivers(**names: list[str]) -> Any:
    return pytest.mark.parametrize(
        ("dialect", "driver"), [(dialect, name) for dialect, of in names.items() for name in of]
    )


EACH = drivers(sqlite=["sqlite3"], postgresql=POSTGRESQL + POOLED, mariadb=MYSQL, mysql=MYSQL)
ON_POSTGRESQL = drivers(postgresql=POSTGRESQL)


@pytest.fixture
def url(driver: str, database: Database, app: App) -> Iterator[sa.URL]:
    """The address to which the caller connects."""
    if driver not in POOLED:
        yield database.sync_url
        return
    pooler.require()
    with pooled(database) as through:
        yield sa.make_url(through)
        app.close()


@pytest.fixture
def send(jobs: JobGroup) -> Any:
    @jobs.job(max_attempts=1, timeout=30, name="send", dedupe_for="1h")
    def send(text: str) -> None: ...

    return send


@pytest.fixture
def app(app_factory: Callable[..., App], jobs: JobGroup, send: Any, ping: Any, database: Database) -> App:
    app = app_factory(jobs)
    with database.connect() as conn:
        conn.exec_driver_sql("CREATE TABLE business (n integer)")
    return app


@pytest.fixture
def caller(driver: str, url: sa.URL, app: App) -> Callable[..., Any]:
    @asynccontextmanager
    async def caller(**options: Any) -> AsyncIterator[Caller]:
        try:
            async with connect(driver, url, **options) as connected:
                yield connected
        finally:
            await app.aclose()

    return caller


def committed(database: Database) -> list[int]:
    with database.connect() as conn:
        tables = ("business", "rowlock_job", "rowlock_signal")
        return [conn.exec_driver_sql(f"SELECT count(*) FROM {table}").scalar_one() for table in tables]


@EACH
@pytest.mark.parametrize("autocommit", [False, True], ids=["implicit", "begin"])
async def test_jobs_and_signals_commit_and_roll_back_with_the_callers_rows(
    app: App, send: Any, ping: Any, caller: Any, database: Database, autocommit: bool
) -> None:
    # contract: E2 E4 U8
    soon = datetime.now(UTC) + timedelta(hours=1)
    async with caller(autocommit=autocommit) as own:
        before = await own.habits()
        for end, expected in (("rollback", [0, 0, 0]), ("commit", [1, 11, 1])):
            await own.begin()
            await own.enqueue(send)
            await own.sql("INSERT INTO business VALUES (1)")
            keyed, again = await own.enqueue(send, key=TEXT), await own.enqueue(send, key=TEXT)
            assert (keyed.created, again.created, again.id) == (True, False, keyed.id)
            timed = await own.enqueue(send, run_at=soon, expires="2h", lock="one")
            await own.enqueue(send, key="debounced", debounce=60)
            calls = [ping.prepare(), ping.prepare(), *(send.using(key=key).prepare(TEXT) for key in ("a", "b", TEXT))]
            many = await own.call(app, "enqueue_many", calls, connection=own.raw)
            assert [each.created for each in many] == [True, True, True, True, False]
            with app.bind(own.raw):
                await own.call(ping, "enqueue_many", [None] * 3)
                assert await own.call(send.using(key=TEXT), "signal", APPROVAL, TEXT, dedupe="once") == keyed.id
            await own.sql("SAVEPOINT part")
            await own.enqueue(send)
            await own.sql("ROLLBACK TO SAVEPOINT part")
            assert await own.habits() == before
            assert committed(database) == [0, 0, 0]
            await own.end(end)
            assert committed(database) == expected
        stored = app.jobs.get(timed.id)
        assert stored.run_at == soon
        with database.connect() as conn:
            payload = conn.exec_driver_sql(f"SELECT payload FROM rowlock_job WHERE id = {timed.id}").scalar_one()
        assert json.loads(payload) == {"text": TEXT}
        assert abs(stored.expires_at - soon - timedelta(hours=1)) < timedelta(minutes=5)
        assert [app.jobs.get(each.id).key for each in many] == [None, None, "a", "b", TEXT]


@EACH
async def test_without_a_transaction_an_enqueue_commits_at_once(
    app: App, send: Any, ping: Any, caller: Any, database: Database
) -> None:
    # contract: E2
    async with caller(autocommit=True) as own:
        for _ in range(8):  # psycopg would prepare a statement after five times
            await own.enqueue(send)
        await own.enqueue(send, key="k")
        await own.call(ping, "enqueue_many", [ping.using(key=key).prepare() for key in "ab"], connection=own.raw)
        await own.call(send.using(own.raw, key="k"), "signal", APPROVAL, TEXT)
        await own.sql("INSERT INTO business VALUES (1)")  # no transaction was left open
        assert committed(database) == [1, 11, 1]


@drivers(sqlite=["sqlite3"], postgresql=POSTGRESQL, mariadb=MYSQL, mysql=MYSQL)
async def test_another_database_is_refused(
    app: App, send: Any, driver: str, dialect: str, database: Database, tmp_path: Path
) -> None:
    # contract: E3
    other = SQLite(tmp_path / "other.db") if database.server is None else make_database(database.server, dialect)
    id = send.enqueue(TEXT).id
    try:
        for has_tables in (False, True):
            if has_tables:
                with closing(App(other.url)) as installed:
                    installed.migrate()
            async with connect(driver, other.sync_url) as own:
                await own.begin()
                for _ in range(2):
                    with pytest.raises(WrongDatabase):
                        await own.enqueue(send)
                with pytest.raises(WrongDatabase):
                    await own.call(send.using(own.raw), "signal", APPROVAL, TEXT, id=id)
                await own.habits()  # the transaction is still usable
                await own.end("commit")
        with other.connect() as conn:
            assert conn.exec_driver_sql("SELECT count(*) FROM rowlock_job").scalar_one() == 0
    finally:
        await app.aclose()
        other.clear()


@drivers(postgresql=POSTGRESQL, mariadb=MYSQL, mysql=MYSQL)
async def test_a_session_that_switches_to_other_tables_is_refused(send: Any, caller: Any, dialect: str) -> None:
    # contract: E3
    async with caller() as own:
        await own.begin()
        await own.enqueue(send)
        await own.sql("SET search_path = nowhere" if dialect == "postgresql" else "USE information_schema")
        with pytest.raises(WrongDatabase):
            await own.enqueue(send)
        await own.end("rollback")


@drivers(mariadb=MYSQL, mysql=MYSQL)
@pytest.mark.parametrize("setting", ["NAMES latin1", "character_set_connection = latin1"])
async def test_a_session_that_changes_its_character_set_loses_no_character(
    send: Any, caller: Any, database: Database, setting: str
) -> None:
    # contract: W3 E4
    long = TEXT.ljust(200_000)
    async with caller() as own:
        await own.call(send.using(own.raw), "enqueue", long)
        await own.sql(f"SET {setting}")
        await own.call(send.using(own.raw), "enqueue", long)
        keyed = await own.enqueue(send, key=TEXT)
        assert (await own.enqueue(send, key=TEXT)).id == keyed.id
        await own.end("commit")
    with database.connect() as conn:
        payloads = conn.exec_driver_sql("SELECT payload FROM rowlock_job ORDER BY id").scalars()
        assert [json.loads(payload)["text"].rstrip() for payload in payloads] == [TEXT] * 3


@drivers(postgresql=POSTGRESQL + POOLED, mariadb=MYSQL, mysql=MYSQL)
async def test_a_busy_key_leaves_the_transaction_usable(
    app: App, send: Any, caller: Any, engine: sa.Engine, database: Database
) -> None:
    # contract: E4
    app.databases["default"].wait_ms = 100
    async with caller(autocommit=True) as own:
        with engine.connect() as holder:
            send.using(holder, key="k").enqueue(TEXT)
            await own.begin()
            await own.sql("INSERT INTO business VALUES (1)")
            with pytest.raises(DatabaseBusy):
                await own.enqueue(send, key="k")
        app.databases["default"].wait_ms = 20_000
        assert (await own.enqueue(send, key="k")).created
        await own.end("commit")
    engine.dispose()
    assert committed(database) == [1, 1, 0]


@drivers(postgresql=["psycopg", "asyncpg"], mariadb=["MySQLdb"], mysql=["pymysql"])
async def test_a_change_sees_the_callers_snapshot(app: App, send: Any, caller: Any, dialect: str) -> None:
    # contract: O9
    async with caller(autocommit=True) as own:
        scope = "CHARACTERISTICS AS " if dialect == "postgresql" else ""
        await own.sql(f"SET SESSION {scope}TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        await own.begin()
        await own.sql("SELECT count(*) FROM rowlock_job")
        id = (await send.using(key="k").aenqueue(TEXT)).id
        with pytest.raises(TransactionConflict) if dialect == "postgresql" else nullcontext():
            await own.call(app.jobs, "update", key="k", priority=7, connection=own.raw)
        await own.sql("COMMIT")
        assert ((await app.jobs.aget(id)).priority == 7) == (dialect != "postgresql")


@ON_POSTGRESQL
async def test_errors_are_rowlocks_or_the_drivers_own(send: Any, caller: Any) -> None:
    # contract: E2 Z1
    async with caller() as own:
        await own.begin()
        await own.sql("SET TRANSACTION READ ONLY")
        errors = psycopg.errors.ReadOnlySqlTransaction, psycopg2.errors.ReadOnlySqlTransaction
        with pytest.raises((*errors, asyncpg.ReadOnlySQLTransactionError)):
            await own.enqueue(send)
        with pytest.raises(TransactionConflict):
            await own.enqueue(send)
        await own.end("rollback")
        assert (await own.enqueue(send)).created
    with pytest.raises((psycopg.Error, psycopg2.Error, asyncpg.InterfaceError), match=r"closed|released"):
        await own.enqueue(send)


@pytest.mark.databases("postgresql", reason="E2: all drivers are borrowed alike")
def test_an_enqueue_keeps_no_reference_to_the_connection(app: App, send: Any, database: Database) -> None:
    # contract: E2
    gc.disable()
    try:
        with psycopg.connect(plain(database.parsed)) as conn:
            send.using(conn, key="key").enqueue(TEXT)
        reference = weakref.ref(conn)
        del conn
        assert reference() is None
    finally:
        gc.enable()


@drivers(postgresql=["psycopg"])
async def test_pipeline_mode_is_refused(send: Any, caller: Any) -> None:
    # contract: E2 Z1
    async with caller() as own:
        with own.raw.pipeline(), pytest.raises(ConnectionTypeError, match="pipeline"):
            await own.enqueue(send)
        assert (await own.enqueue(send)).created


@drivers(postgresql=["psycopg", "psycopg-async"])
async def test_a_connection_without_an_encoding_is_refused(send: Any, caller: Any) -> None:
    # contract: E2 Z1
    async with caller() as own:
        await own.sql("SET client_encoding = SQL_ASCII")
        with pytest.raises(ConnectionTypeError):
            await own.enqueue(send)
        await own.sql("SET client_encoding = UTF8")
        assert (await own.enqueue(send)).created


@drivers(postgresql=["psycopg-async", "asyncpg", "asyncpg-pool"])
async def test_a_cancelled_enqueue_raises_the_cancellation_and_commits_nothing(
    app: App, send: Any, ping: Any, caller: Any, database: Database, engine: sa.Engine
) -> None:
    # contract: E2
    async with caller() as own:

        async def request() -> None:
            async with own.raw.transaction():
                await own.sql("INSERT INTO business VALUES (1)")
                try:
                    await own.enqueue(send, key="k", debounce=60)
                except asyncio.CancelledError:
                    cancelled.append(True)  # and the block tries to commit

        cancelled: list[bool] = []
        with engine.connect() as holder:
            holder.exec_driver_sql("LOCK TABLE rowlock_debounce IN EXCLUSIVE MODE")
            task = asyncio.create_task(request())
            await wait_until_async(database.waiting)
            task.cancel()
            await task
        assert cancelled
        if own.is_asyncpg:
            await own.habits()
    assert committed(database) == [0, 0, 0]


@drivers(postgresql=["psycopg", "asyncpg"], mariadb=["pymysql"])
async def test_the_tables_can_be_in_a_schema(
    app_factory: Callable[..., App], jobs: JobGroup, send: Any, driver: str, database: Database
) -> None:
    # contract: E3
    schema = "jobs" if database.dialect == "postgresql" else database.parsed.database
    app = app_factory(jobs, settings={"database": {"default": {"url": database.url, "schema": schema}}})
    async with connect(driver, database.sync_url) as own:
        await own.begin()
        id = (await own.enqueue(send, key="k")).id
        await own.end("commit")
    assert app.jobs.get(id).key == "k"
    await app.aclose()


@drivers(postgresql=["psycopg-async", "asyncpg", "asyncpg-pool"])
@pytest.mark.parametrize("server", ["blocked", "silent"])
@pytest.mark.parametrize("library", ["anyio", "asyncio"])
async def test_a_timeout_during_an_enqueue_is_raised_as_a_timeout(
    app: App, send: Any, driver: str, database: Database, engine: sa.Engine, server: str, library: str
) -> None:
    # contract: E2
    async def expire_later(expire: Callable[[], object]) -> None:
        await wait_until_async(database.waiting)
        if server == "silent":
            proxy.mode("blackhole")
        expire()

    async def request() -> None:
        async with asyncio.timeout(None) as timeout:
            with anyio.fail_after(None) as scope:
                expiries = {"anyio": lambda: setattr(scope, "deadline", 0), "asyncio": lambda: timeout.reschedule(0)}
                timers.append(asyncio.create_task(expire_later(expiries[library])))
                # asyncio cancels only once, so the block's own ROLLBACK would fail on the lost connection.
                has_block = not (own.is_asyncpg and library == "asyncio" and server == "silent")
                async with own.raw.transaction() if has_block else nullcontext(await own.begin()):
                    await own.sql("INSERT INTO business VALUES (1)")
                    await own.enqueue(send, key="k", debounce=60)

    timers: list[Any] = []
    with Proxy(database.url) as proxy, engine.connect() as holder:
        holder.exec_driver_sql("LOCK TABLE rowlock_debounce IN EXCLUSIVE MODE")
        async with connect(driver, sa.make_url(proxy.url)) as own:
            with pytest.raises(TimeoutError):
                await request()
            await asyncio.gather(*timers)
            if own.is_asyncpg:
                with suppress(asyncpg.InterfaceError):
                    own.raw.terminate()
    await app.aclose()
    assert committed(database) == [0, 0, 0]


@drivers(postgresql=["asyncpg"])
@pytest.mark.parametrize("name", ["_check_open", "_stmt_exclusive_section", "_get_statement", "_execute"])
async def test_an_asyncpg_without_a_private_name_is_refused(
    send: Any, caller: Any, database: Database, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    # contract: E2 Z1
    async with caller() as own:
        await own.enqueue(send)  # Rowlock's own connections would need the name, too
        with monkeypatch.context() as patch:
            patch.delattr(asyncpg.Connection, name)
            with pytest.raises(ConnectionTypeError, match=name):
                await own.enqueue(send)
        assert committed(database) == [0, 1, 0]
        assert (await own.enqueue(send)).created


# Not asyncpg: in any encoding but UTF-8, version 0.32 sends text from memory that it has already freed.
@drivers(postgresql=["psycopg", "psycopg-async", "psycopg2"])
async def test_a_latin1_connection_leaves_no_part_of_a_write(
    app: App, send: Any, ping: Any, caller: Any, database: Database, driver: str
) -> None:
    # contract: E2
    calls = [ping.prepare(), *(send.prepare("plain") for _ in range(1_000)), send.prepare(TEXT)]
    id = ping.enqueue().id
    async with caller() as own:
        if driver == "psycopg2":
            own.raw.set_client_encoding("LATIN1")
        await own.sql("SET client_encoding = LATIN1")
        await own.begin()
        await own.sql("INSERT INTO business VALUES (1)")
        with pytest.raises(EncodeError):
            await own.call(app, "enqueue_many", calls, connection=own.raw)
        await own.call(app.jobs, "cancel", id, by=TEXT, connection=own.raw)
        await own.end("commit")
    assert committed(database) == [1, 1, 0]
    assert [entry.by for entry in app.audit.list().items] == [TEXT]
