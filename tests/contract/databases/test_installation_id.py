"""A database is identified by its installation id, not by its URL (E3)."""

from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from rowlock import App, Context
from rowlock.errors import NotMigrated, StartRefused, UnsupportedDatabase, WrongDatabase
from rowlock.store.dialects.drivers import driver_of
from support import drivers, pooler
from support.databases import Database, SQLite, make_database
from support.jobtable import statements
from support.live import Live

pytestmark = pytest.mark.sql

AppFactory = Callable[..., App]
SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E3: SQLite can't switch to another file")


@pytest.fixture
def elsewhere(database: Database, dialect: str, tmp_path: Path) -> Iterator[Database]:
    """A second database of the same kind, on the same server, with Rowlock's tables."""
    made = SQLite(tmp_path / "elsewhere.db") if database.server is None else make_database(database.server, dialect)
    other = App(made.url)
    other.migrate()
    other.close()
    yield made
    made.clear()


@pytest.fixture
def other(elsewhere: Database) -> Iterator[sa.Engine]:
    engine = sa.create_engine(elsewhere.sync_url)
    yield engine
    engine.dispose()


def count(engine: sa.Engine) -> int:
    with engine.connect() as conn:
        return conn.execute(sa.text("SELECT count(*) FROM rowlock_job")).scalar_one()


@pytest.mark.parametrize("kind", [sa.Engine.connect, Session], ids=["connection", "session"])
def test_another_installation_is_refused_before_anything_is_written(
    app: App, ping: Any, engine: sa.Engine, other: sa.Engine, kind: Any
) -> None:
    # contract: E3
    for number in range(2):  # the second round uses a connection that was already checked
        with kind(other) as holder:
            for call in (
                lambda holder=holder: ping.using(holder).enqueue(),
                lambda holder=holder: ping.using(holder, key="k").enqueue(),
                lambda holder=holder: ping.enqueue_many([None, None], connection=holder),
            ):
                with pytest.raises(WrongDatabase, match="nothing was written"):
                    call()
            with app.bind(holder), pytest.raises(WrongDatabase):
                ping.enqueue()
            holder.execute(sa.text(f"CREATE TABLE usable{number} (n integer)"))  # the transaction is still usable
            holder.commit()
    assert (count(engine), count(other)) == (0, 0)


async def test_another_installation_is_refused_on_an_async_connection(
    app: App, ping: Any, engine: sa.Engine, elsewhere: Database, other: sa.Engine
) -> None:
    # contract: E3
    aengine = create_async_engine(elsewhere.async_url)
    async with aengine.connect() as conn, AsyncSession(aengine) as session:
        for holder in (conn, session):
            with pytest.raises(WrongDatabase, match="nothing was written"):
                await ping.using(holder).aenqueue()
    await aengine.dispose()
    await app.aclose()
    assert (count(engine), count(other)) == (0, 0)


def test_a_database_without_rowlock_tables_is_refused(app: App, ping: Any, elsewhere: Database) -> None:
    # contract: E3, Z1
    empty = sa.create_engine(elsewhere.sync_url)
    with empty.begin() as conn:
        for table in sa.inspect(conn).get_table_names():
            conn.exec_driver_sql(f"DROP TABLE {table}")
    for _ in range(2):  # in the second round, the app has already seen its own database
        with empty.connect() as conn, pytest.raises(WrongDatabase, match="another database or schema"):
            ping.using(conn).enqueue()
        ping.enqueue()
    empty.dispose()


async def test_a_file_without_tables_says_so_while_the_caller_writes_to_it(
    app_factory: AppFactory, database: Database, engine: sa.Engine
) -> None:
    # contract: S1, Z1
    app = app_factory(
        migrate=False, settings={"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 50}}
    )

    @app.job(max_attempts=1, timeout=1, name="j")
    def j() -> None: ...

    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE TABLE customer (id integer)")
        conn.exec_driver_sql("INSERT INTO customer VALUES (1)")
        with pytest.raises(NotMigrated, match="rowlock migrate"):
            j.using(conn).enqueue()
    aengine = create_async_engine(database.async_url)
    async with aengine.connect() as conn:
        await conn.exec_driver_sql("INSERT INTO customer VALUES (2)")
        with pytest.raises(NotMigrated, match="rowlock migrate"):
            await j.using(conn).aenqueue()
    await aengine.dispose()
    await app.aclose()


def test_any_url_of_the_same_installation_is_accepted(
    app: App, ping: Any, engine: sa.Engine, database: Database
) -> None:
    # contract: E3
    other_ways: dict[str, Callable[[sa.URL], sa.URL]] = {
        "sqlite": lambda url: url.set(database=str(url.database).replace("/test.db", "/./test.db")),
        "postgresql": lambda url: url.update_query_dict({"application_name": "another"}),
        "mariadb": lambda url: url.set(drivername="mysql+pymysql").update_query_dict({"charset": "utf8mb4"}),
        "mysql": lambda url: url.set(drivername="mysql+pymysql").update_query_dict({"charset": "utf8mb4"}),
    }
    same = sa.create_engine(other_ways[database.dialect](database.sync_url))
    with same.begin() as conn:
        assert ping.using(conn).enqueue().created
    same.dispose()
    assert count(engine) == 1


@SERVERS
@pytest.mark.core
def test_a_session_switched_to_other_tables_is_refused(
    app: App, ping: Any, engine: sa.Engine, database: Database, elsewhere: Database
) -> None:
    # contract: E3
    here, there = {
        "postgresql": ("RESET search_path", "SET search_path TO tenant"),
        "mariadb": (f"USE {database.parsed.database}", f"USE {elsewhere.parsed.database}"),
        "mysql": (f"USE {database.parsed.database}", f"USE {elsewhere.parsed.database}"),
    }[database.dialect]
    with engine.connect() as conn:
        ping.using(conn).enqueue()
        if database.dialect == "postgresql":
            conn.exec_driver_sql("CREATE SCHEMA tenant")
            conn.exec_driver_sql("CREATE TABLE tenant.rowlock_meta (name text, value text)")
            meta = dict(conn.exec_driver_sql("SELECT name, value FROM rowlock_meta").all()) | {"installation": "x"}
            rows = [{"name": name, "value": value} for name, value in meta.items()]
            conn.execute(sa.text("INSERT INTO tenant.rowlock_meta VALUES (:name, :value)"), rows)
        conn.commit()
        conn.exec_driver_sql(there)
        conn.commit()
        with pytest.raises(WrongDatabase):
            ping.using(conn).enqueue()
        conn.rollback()
        conn.exec_driver_sql(here)
        conn.commit()
        assert ping.using(conn).enqueue().created
        conn.commit()
    assert count(engine) == 2


def test_recreated_tables_are_recognized(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E3, S1
    with engine.begin() as conn:
        ping.using(conn).enqueue()
    with engine.begin() as conn:
        for table in ("rowlock_job", "rowlock_known_job", "rowlock_meta"):
            conn.exec_driver_sql(f"DROP TABLE {table}")
    with engine.connect() as conn, pytest.raises(NotMigrated):
        ping.using(conn).enqueue()
    app.migrate()
    for _ in range(2):
        with engine.begin() as conn:
            assert ping.using(conn).enqueue().created
    assert count(engine) == 2


def test_identity_is_checked_once_per_transaction(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E3
    sent: list[str] = []
    with engine.begin() as conn:
        ping.using(conn).enqueue()
        sa.event.listen(conn, "before_cursor_execute", lambda _c, _cur, statement, *_: sent.append(statement))
        for _ in range(3):
            ping.using(conn).enqueue()
    assert len(sent) == 3
    assert all("INSERT INTO" in statement for statement in sent)


@SERVERS
def test_the_insert_checks_the_database_itself(app: App, ping: Any, engine: sa.Engine, elsewhere: Database) -> None:
    # contract: E3
    with closing(App(elsewhere.url)) as other:
        other.migrate()
    with engine.connect() as conn:
        ping.using(conn).enqueue()
        conn.commit()
        with statements(engine) as sent:
            assert ping.using(conn).enqueue().created
        assert len(sent) == 1
        conn.commit()
        is_postgresql = conn.dialect.name == "postgresql"
        conn.exec_driver_sql("SET search_path TO nowhere" if is_postgresql else f"USE {elsewhere.parsed.database}")
        with pytest.raises(WrongDatabase):
            ping.using(conn).enqueue()
        table, rows = ("public.rowlock_job", 2) if is_postgresql else ("rowlock_job", 0)
        assert conn.exec_driver_sql(f"SELECT count(*) FROM {table}").scalar_one() == rows
        conn.invalidate()
    assert count(engine) == 2


POSTGRESQL = pytest.mark.databases("postgresql", reason="E3: only PostgreSQL has libpq parameters and schemas")


@POSTGRESQL
@pytest.mark.parametrize(
    "driver", ["psycopg", "psycopg-async", "psycopg2", "asyncpg", "psycopg-pgbouncer", "asyncpg-pgbouncer"]
)
async def test_a_plain_drivers_enqueue_is_one_statement(
    app: App, ping: Any, engine: sa.Engine, database: Database, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E3
    if "pgbouncer" in driver:
        pooler.require()
    with pooler.pooled(database) if "pgbouncer" in driver else nullcontext(database.url) as url:
        async with drivers.connect(driver, sa.make_url(url)) as caller:
            kind: Any = driver_of(caller.raw)
            sent, run = list[str](), kind.run
            monkeypatch.setattr(kind, "run", lambda self, sql, *params: sent.append(sql) or run(self, sql, *params))
            for _ in range(2):
                sent.clear()
                await caller.begin()
                await caller.call(ping.using(caller.raw), "enqueue")
                await caller.end("commit")
            assert len(sent) == 1
            await caller.begin()
            await caller.sql("SET LOCAL search_path TO nowhere")
            with pytest.raises(WrongDatabase):
                await caller.call(ping.using(caller.raw), "enqueue")
            await caller.sql("SELECT 1")
            await caller.end("commit")
        await app.aclose()
        engine.dispose()  # the pooler's end waits for all sessions
    assert count(engine) == 2


@POSTGRESQL
async def test_a_sessions_enqueue_is_one_statement_that_its_listeners_see(
    app: App, ping: Any, engine: sa.Engine, database: Database
) -> None:
    # contract: E3
    aengine = create_async_engine(database.async_url)
    for _ in range(2):  # first without listeners
        with Session(engine) as session, session.begin():
            ping.using(session).enqueue()
        async with AsyncSession(aengine) as asession, asession.begin():
            await ping.using(asession).aenqueue()
    with statements(engine) as sent, Session(engine) as session, session.begin():
        ping.using(session).enqueue()
    with statements(aengine.sync_engine) as async_sent:
        async with AsyncSession(aengine) as asession, asession.begin():
            await ping.using(asession).aenqueue()
    await aengine.dispose()
    await app.aclose()
    assert (len(sent), len(async_sent), count(engine)) == (1, 1, 6)


@POSTGRESQL
def test_a_connection_that_reconnects_elsewhere_is_refused(
    app: App, ping: Any, engine: sa.Engine, elsewhere: Database, other: sa.Engine
) -> None:
    # contract: E3: the URL stays the same, as when a host name moves to another server
    moving = sa.create_engine(engine.url)
    with moving.connect() as conn:
        ping.using(conn).enqueue()
        conn.invalidate()
    sa.event.listen(moving, "do_connect", lambda *args: args[-1].update(dbname=elsewhere.parsed.database))
    with moving.begin() as conn, pytest.raises(WrongDatabase):
        ping.using(conn).enqueue()
    moving.dispose()
    assert (count(engine), count(other)) == (0, 0)


@POSTGRESQL
def test_a_role_that_cant_see_the_tables_is_refused(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E3
    ping.enqueue()
    with engine.connect() as conn:  # rolled back
        conn.exec_driver_sql("REVOKE ALL ON SCHEMA public FROM PUBLIC")
        conn.exec_driver_sql("SET LOCAL ROLE pg_signal_backend")
        with pytest.raises(WrongDatabase):
            ping.using(conn).enqueue()
        conn.exec_driver_sql("RESET ROLE")
        assert ping.using(conn).enqueue().created


@POSTGRESQL
@pytest.mark.new_database
def test_a_renamed_schema_fails_one_enqueue(app: App, ping: Any, engine: sa.Engine) -> None:
    # contract: E3
    name = '"Odd :name, 100%%"'
    with engine.connect() as conn:  # rolled back
        ping.using(conn).enqueue()
        conn.exec_driver_sql(f"ALTER SCHEMA public RENAME TO {name}")
        conn.exec_driver_sql(f"SET LOCAL search_path TO {name}")
        with pytest.raises(NotMigrated), conn.begin_nested():
            ping.using(conn).enqueue()
        assert all(ping.using(conn).enqueue().created for _ in range(2))


@POSTGRESQL
def test_an_enqueue_in_a_named_schema_is_one_statement(
    app_factory: AppFactory, database: Database, engine: sa.Engine
) -> None:
    # contract: E3
    app = app_factory(settings={"database": {"default": {"url": database.url, "schema": "named"}}})

    @app.job(max_attempts=1, timeout=10, name="job")
    def job() -> None: ...

    with engine.begin() as conn:
        job.using(conn).enqueue()
    with statements(engine) as sent, engine.begin() as conn:
        job.using(conn).enqueue()
    assert (len(sent), len(app.jobs.list().items)) == (1, 2)


@POSTGRESQL
async def test_libpq_url_parameters_work_for_every_connection(app_factory: AppFactory, database: Database) -> None:
    # contract: C8, M1: query parameters go to the driver, and both sides of a worker understand them
    url = f"{database.url}?sslmode=prefer&application_name=news&options=-csearch_path%3Dpublic"
    live = Live(app_factory, database, url=url)
    seen: list[str] = []

    @live.jobs.job(max_attempts=1, timeout=10, name="sync", transactional=True)
    def sync(ctx: Context) -> None:
        seen.append(ctx.connection.exec_driver_sql("SHOW application_name").scalar_one())

    @live.jobs.job(max_attempts=1, timeout=10, name="async", transactional=True)
    async def asynchronous(ctx: Context) -> None:
        seen.append((await ctx.aconnection.exec_driver_sql("SHOW application_name")).scalar_one())

    async with live.worker():
        for job in (sync, asynchronous):
            assert (await live.ended(await job.aenqueue())).state == "succeeded"
    assert seen == ["news", "news"]


@POSTGRESQL
async def test_two_engines_that_lead_to_different_tables_are_refused(database: Database, engine: sa.Engine) -> None:
    # contract: E3, J5: records would be enqueued in one place, and looked for in another
    with engine.begin() as conn:
        conn.exec_driver_sql("CREATE SCHEMA apart")
    try:
        given = sa.create_engine(database.sync_url, connect_args={"options": "-csearch_path=apart"})
        app = App((given, create_async_engine(database.async_url)))

        @app.job(max_attempts=1, timeout=10, name="job")
        def job() -> None: ...

        await app.amigrate()
        app.migrate()
        with pytest.raises(StartRefused, match=r"lead to different tables.*search_path"):
            async with app.worker():
                pass
        await app.aclose()
        given.dispose()
    finally:
        with engine.begin() as conn:
            conn.exec_driver_sql("DROP SCHEMA apart CASCADE")


@pytest.mark.parametrize("pool", [sa.StaticPool, sa.AssertionPool])
def test_an_engine_of_one_connection_is_refused(database: Database, pool: Any) -> None:
    # contract: C8, E8: what one thread enqueues on a connection of all, another rolls back
    given = sa.create_engine(database.sync_url, poolclass=pool)
    with pytest.raises(UnsupportedDatabase, match=rf"{pool.__name__}.*shares one connection"):
        assert App(given).databases
    given.dispose()
