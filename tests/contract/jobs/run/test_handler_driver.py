"""Only a URL's scheme and the installed packages choose the driver of a handler's own SQL (C8)."""

import asyncio
import importlib.util
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from rowlock import AdvisoryLock, App, Context, Lease, QueueTable, RowLock
from rowlock.errors import StartRefused, UnsupportedDatabase
from rowlock.store.dialects.postgresql import connecting
from support.databases import Database

AppFactory = Callable[..., App]


def url_with(database: Database, named: str, options: str = "") -> sa.URL:
    return database.parsed.set(drivername=database.parsed.get_backend_name() + named).update_query_string(options)


def uninstall(monkeypatch: pytest.MonkeyPatch, package: str) -> None:
    find_spec = importlib.util.find_spec
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None if name == package else find_spec(name))


def drivers_of_handlers(app: App, engine: sa.Engine) -> list[str]:
    """Run an async job, a step, and a row in each claim form. Return the drivers of their SQL."""
    drivers = []

    async def query(ctx: Context) -> None:
        drivers.append(await ctx.aconnection.scalar(sa.select(sa.literal(ctx.aconnection.dialect.driver))))

    async def workflow(ctx: Context) -> None:
        await ctx.atransaction("query", query, ctx)

    async def consume(body: str, ctx: Context) -> None:
        await query(ctx)

    app.job(max_attempts=1, timeout=60, transactional=True)(query).enqueue()
    app.job(max_attempts=1, timeout=60)(workflow).enqueue()
    for name, claim in {"locked": RowLock(), "leased": Lease(), "advised": AdvisoryLock("row-{id}")}.items():
        columns = [sa.Column("body", sa.Text), sa.Column("until", sa.DateTime(timezone=True))]
        table = sa.Table(name, sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), *columns)
        with engine.begin() as conn:
            table.create(conn)
            conn.execute(table.insert(), {"body": "row"})
        lease = "until" if isinstance(claim, Lease) else None
        queue = QueueTable(table, id="id", payload="body", lease=lease, claim=claim)
        app.subscribe(queue, transactional=True)(consume)
    app.run_burst()
    return drivers


@pytest.mark.parametrize("has_option", [False, True])
@pytest.mark.parametrize(
    ("dialect", "named", "machine", "expected"),
    [
        ("postgresql", "", "", "psycopg"),
        ("postgresql", "+psycopg", "", "psycopg"),
        ("postgresql", "+psycopg2", "", "psycopg2"),
        ("postgresql", "+asyncpg", "", "asyncpg"),
        ("postgresql", "", "without psycopg", "asyncpg"),
        ("postgresql", "", "windows", "psycopg"),
        ("mariadb", "", "", "asyncmy"),
        ("mariadb", "+pymysql", "", "pymysql"),
        ("mysql", "+asyncmy", "", "asyncmy"),
    ],
)
def test_an_option_doesnt_change_the_driver(
    app_factory: AppFactory,
    database: Database,
    engine: sa.Engine,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    named: str,
    machine: str,
    expected: str,
    has_option: bool,
) -> None:
    # contract: C8
    if machine == "without psycopg":
        uninstall(monkeypatch, "psycopg")
    if machine == "windows":
        monkeypatch.setattr(connecting, "sys", SimpleNamespace(platform="win32"))
        monkeypatch.setattr("psycopg.AsyncConnection.connect", None)  # it refuses Windows' default loop
    option = "application_name=shop&connect_timeout=20" if engine.name == "postgresql" else "read_timeout=60"
    app = app_factory(url=url_with(database, named, option if has_option else ""))
    assert drivers_of_handlers(app, engine) == [expected] * 5
    assert "run their SQL" not in caplog.text


@pytest.mark.parametrize("dialect", ["postgresql"])
def test_asyncpg_gets_the_urls_settings(app_factory: AppFactory, database: Database) -> None:  # contract: C8
    url = url_with(database, "+asyncpg", "application_name=my+shop")
    app = app_factory(url=url.update_query_dict({"options": f"{url.query.get('options', '')} -c work_mem=7MB"}))
    seen = []

    @app.job(max_attempts=1, timeout=60, transactional=True)
    async def query(ctx: Context) -> None:
        statement = "SELECT current_setting('application_name'), current_setting('work_mem')"
        seen.extend([ctx.aconnection.dialect.driver, *(await ctx.aconnection.exec_driver_sql(statement)).one()])

    query.enqueue()
    app.run_burst()
    assert seen == ["asyncpg", "my shop", "7MB"]


@pytest.mark.rest
@pytest.mark.parametrize(
    ("dialect", "driver", "options"),
    [("postgresql", "asyncpg", "channel_binding=prefer"), ("mariadb", "asyncmy", "autocommit=true&client_flag=2")],
)
def test_harmless_options_are_accepted(
    app_factory: AppFactory,
    database: Database,
    engine: sa.Engine,
    monkeypatch: pytest.MonkeyPatch,
    driver: str,
    options: str,
) -> None:
    # contract: C8
    monkeypatch.setenv("PGGSSENCMODE", "disable")  # common on macOS, where libpq otherwise crashes after a fork
    url = url_with(database, f"+{driver}", options)
    if driver == "asyncpg" and url.username:
        url = url._replace(username=None, password=None)
        url = url.update_query_dict({"user": database.parsed.username, "password": database.parsed.password or "x"})
    app = app_factory(url=url)
    notes = sa.Table("notes", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    notes.create(engine)
    seen = []

    @app.job(max_attempts=1, timeout=60, transactional=True)
    async def write(ctx: Context) -> None:
        await ctx.aconnection.execute(notes.insert())
        seen.append(ctx.aconnection.dialect.driver)
        raise ValueError

    write.enqueue()
    app.run_burst()
    assert seen == [driver]
    with engine.connect() as conn:
        assert not conn.execute(notes.select()).all()


@pytest.mark.parametrize("variable", ["PGCHANNELBINDING", "PGGSSENCMODE", "PGSSLCERTMODE"])
def test_asyncpg_drops_no_requirement_of_the_environment(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    # contract: C8
    monkeypatch.setenv(variable, "require")
    with pytest.raises(UnsupportedDatabase):
        connecting.async_handler_recipe(sa.make_url("postgresql+asyncpg://db/shop"))


@pytest.mark.rest
@pytest.mark.parametrize("dialect", ["postgresql"])
def test_a_job_without_a_context_gets_no_warning(
    app_factory: AppFactory, database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: C8
    app = app_factory(url=url_with(database, "+asyncpg", "keepalives=1"))

    @app.job(max_attempts=1, timeout=60)
    async def plain() -> None: ...

    app.run_burst()
    assert "asyncpg" not in caplog.text


@pytest.mark.parametrize(
    ("url", "missing", "reason"),
    [
        ("postgresql+asyncpg://db/shop?channel_binding=require", "", "channel_binding"),
        ("postgresql+asyncpg://db/shop?sslrootcert=system", "", "sslrootcert"),
        ("postgresql+asyncpg://db/shop?connect_timeout=soon", "", "connect_timeout"),
        ("postgresql+asyncpg://db/shop?sslcert=missing.crt", "", "sslcert"),
        ("postgresql+asyncpg://a,b/shop", "", "several hosts"),
        ("postgresql+asyncpg://db/shop", "asyncpg", "install"),
        ("postgresql://db/shop?keepalives=1", "psycopg", "keepalives.*psycopg2://"),
        ("mysql://db/shop?write_timeout=60", "", "write_timeout.*pymysql://"),
        ("mysql+asyncmy://db/shop", "asyncmy", "install"),
    ],
)
def test_a_driver_that_cant_connect_refuses_the_start(
    monkeypatch: pytest.MonkeyPatch, url: str, missing: str, reason: str
) -> None:
    # contract: C8
    uninstall(monkeypatch, missing)
    app = App(url)

    @app.job(max_attempts=1, timeout=60, transactional=True)
    async def query() -> None: ...

    with pytest.raises(StartRefused, match=reason):
        app.run_burst()


@pytest.mark.rest
@pytest.mark.parametrize(
    ("dialect", "named", "option"), [("postgresql", "+asyncpg", "keepalives=1"), ("mariadb", "", "write_timeout=60")]
)
async def test_only_async_sql_needs_that_driver(
    app_factory: AppFactory, database: Database, caplog: pytest.LogCaptureFixture, named: str, option: str
) -> None:
    # contract: C8
    app = app_factory(url=url_with(database, named, option))

    @app.job(max_attempts=1, timeout=60)
    async def plain() -> None: ...

    @app.job(max_attempts=1, timeout=60)
    async def workflow(ctx: Context) -> None:
        await ctx.atransaction("query", plain.handler)

    async with app.batch(plain) as batch:
        await workflow.using(batch=batch).aenqueue()
    await app.aclose()
    await asyncio.to_thread(app.run_burst)
    assert [each.state for each in app.jobs.list().items] == ["succeeded", "dead"]
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [UnsupportedDatabase]
    assert "ctx.atransaction won't work" in caplog.text


@pytest.mark.parametrize(("dialect", "named"), [("postgresql", "pg8000"), ("mariadb", "mysqldb")])
def test_the_start_warns_of_a_named_driver_that_isnt_used(
    app_factory: AppFactory, database: Database, caplog: pytest.LogCaptureFixture, named: str
) -> None:
    # contract: C8
    app = app_factory(url=url_with(database, f"+{named}"))

    @app.job(max_attempts=1, timeout=60, transactional=True)
    def query() -> None: ...

    app.run_burst()
    assert f"names the driver {named}" in caplog.text
