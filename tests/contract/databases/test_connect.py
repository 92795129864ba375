"""Rowlock connects as the application does: passwords, TLS, providers' URLs, and engines of each driver."""

import asyncio
import gc
import importlib.metadata
import importlib.util
import os
import signal
import socket
import ssl
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App, Context, QueueTable, RowLock
from rowlock.errors import DatabaseUnavailable, LoginRefused, UnsupportedDatabase
from rowlock.store.dialects.mysql import connecting
from rowlock.store.dialects.mysql.tls import Mode
from rowlock.store.dialects.postgresql.connecting import SEVERAL_HOSTS_DEFAULTS, recipe
from rowlock.store.dialects.postgresql.notifications import AsyncpgNotifications
from rowlock.store.dialects.postgresql.session import StartupParameters
from rowlock.store.driver_errors import connect_failed
from rowlock.testing import TestApp
from rowlock.worker.maintenance.listener import Listener
from rowlock.worker.monitoring.outage import FIRST_TIMEOUT_S
from rowlock.worker.process.startup import FAIL_FAST_S
from support.databases import Database
from support.installed import require_module
from support.own import OwnPostgres, OwnServer
from support.secured import PASSWORD, Secured, secured
from support.urls import plain
from support.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.sql("postgresql", "mariadb", "mysql")

SERVERS = ("postgresql", "mariadb", "mysql")
POSTGRESQL_DRIVERS = ("psycopg", "psycopg2", "asyncpg", "psycopg_async")
EACH_DRIVER = pytest.mark.parametrize(
    ("dialect", "driver"),
    [("postgresql", driver) for driver in POSTGRESQL_DRIVERS]
    + [(dialect, driver) for dialect in SERVERS[1:] for driver in ("pymysql", "mysqldb", "asyncmy")],
)


def on_mysql(*cases: tuple[Any, ...]) -> list[tuple[Any, ...]]:
    return [(dialect, *case) for dialect in SERVERS[1:] for case in cases]


def engine_of(url: sa.URL, driver: str, **options: Any) -> Any:
    if driver == "mysqldb":
        require_module("MySQLdb")
    create = create_async_engine if "async" in driver else sa.create_engine
    return create(url.set(drivername=f"{url.get_backend_name()}+{driver}"), **options)


def tls_arguments(server: Secured, driver: str, ca: str) -> dict[str, Any]:
    pem = server.client_pem
    if driver.startswith("psycopg"):
        return {"sslmode": "verify-full", "sslrootcert": ca, "sslcert": pem, "sslkey": pem}
    if driver == "mysqldb":  # to it, "localhost" means the Unix socket
        return {"host": "127.0.0.1", "ssl_mode": "VERIFY_CA", "ssl": {"ca": ca, "cert": pem, "key": pem}}
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(pem)
    return {"ssl": context}


@asynccontextmanager
async def opened(target: Any, **options: Any) -> AsyncIterator[App]:
    app = App(target, **options)
    try:
        yield app
    finally:
        await app.aclose()


def is_encrypted(conn: sa.Connection, _db: object = None) -> bool:
    if conn.dialect.name == "postgresql":
        return conn.exec_driver_sql("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()").scalar_one()
    return bool(conn.exec_driver_sql("SHOW STATUS LIKE 'Ssl_cipher'").one()[1])


async def encryption(target: Any) -> set[bool]:
    """Connect async and sync. Async is first, because a sync login would fill MySQL's login cache."""
    async with opened(target) as app:
        db = app.databases["default"]
        return {await db.arun(is_encrypted), db.run(is_encrypted)}


async def assert_refused(target: Any, reason: str, kind: type[Exception] = LoginRefused) -> list[Exception]:
    async with opened(target) as app:
        with pytest.raises(kind, match=reason) as on_loop:
            await app.amigrate()
        with pytest.raises(kind, match=reason) as sync:
            app.migrate()
    assert "S3CR3T" not in f"{on_loop.value} {sync.value}"
    return [on_loop.value, sync.value]


# --- URLs ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("dialect", "options", "encrypted"),
    [
        ("postgresql", "", True),
        ("postgresql", "sslmode=disable", False),
        ("postgresql", "sslmode=require&channel_binding=require", True),
        ("postgresql", "sslmode=require&supa=base-pooler.x&pgbouncer=true&schema=public", True),
        ("postgresql", "ssl=require", True),
        ("postgresql", "ssl=true&sslmode=verify-full&sslrootcert={ca}", True),
        *on_mysql(
            ("", True),
            ("ssl-mode=DISABLED", False),
            ("ssl-mode=REQUIRED&reconnect=true", True),
            ("ssl=true&read_timeout=30", True),
            ("sslaccept=strict&ssl-ca={ca}", True),
            ("ssl_ca={ca}&ssl_verify_cert=true", True),
        ),
    ],
)
async def test_a_providers_url_works(dialect: str, options: str, encrypted: bool) -> None:  # contract: C8
    server = secured(dialect)
    url = server.with_options(server.new_url(), options).replace("postgresql:", "postgres:")
    assert await encryption(url) == {encrypted}


@pytest.mark.parametrize(
    ("dialect", "options", "reason"),
    [
        ("postgresql", "sslmode=verify-full&sslrootcert={wrong_ca}", "certificate verify failed"),
        ("postgresql", "sslmode=require&sslrootcert={wrong_ca}", "certificate verify failed"),
        ("postgresql", "sslmode=verify-ca&sslrootcert=/missing.pem", "missing.pem"),
        ("postgresql", "sslmod=require", "sslmod"),
        ("postgresql", "sslmode=requir", "sslmode"),
        *on_mysql(
            ("ssl-ca={wrong_ca}", "certificate verify failed"),
            ("ssl-mode=REQUIRED&ssl-ca={wrong_ca}", "certificate verify failed"),
            ("sslaccept=strict", "certificate verify failed"),
            ('ssl={{"rejectUnauthorized":true}}', "certificate verify failed"),
            ("ssl-ca=/missing.pem", "missing.pem"),
            ("sslmod=REQUIRED", "sslmod"),
        ),
    ],
)
async def test_a_refusal_gives_its_reason(dialect: str, options: str, reason: str) -> None:  # contract: C8
    server = secured(dialect)
    await assert_refused(server.with_options(server.new_url(), options), reason)


@pytest.mark.parametrize(
    ("dialect", "options"),
    [
        ("postgresql", "sslrootcert={ca}&sslcert={client_pem}&sslkey={client_pem}"),
        *on_mysql(("ssl-ca={ca}&ssl-cert={client_pem}&ssl-key={client_pem}",)),
    ],
)
async def test_only_the_strictest_mode_checks_the_host_name(dialect: str, options: str) -> None:  # contract: C8
    server = secured(dialect)
    url = server.with_options(server.new_url("strict").set(host="127.1"), options)  # not in the certificate
    assert await encryption(f"{url}&sslmode=verify-ca") == {True}
    await assert_refused(f"{url}&sslmode=verify-full", "match")


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_handlers_on_asyncpg_follow_libpqs_tls_options(dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C8
    server = secured(dialect)
    address = server.new_url("strict").set(host="127.1")  # not in the certificate

    async def connect(options: str) -> tuple[str, bool]:
        url = server.with_options(address, "sslcert={client_pem}&sslkey={client_pem}&" + options)
        async with opened(url.replace(":", "+asyncpg:", 1)) as app, app.databases["default"].abegin() as conn:
            return conn.dialect.driver, await conn.run_sync(is_encrypted)

    assert await connect("sslmode=verify-ca&sslrootcert={ca}") == ("asyncpg", True)
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    for options in ("sslrootcert={ca}", "ssl=verify-full&sslrootcert={ca}", "sslmode=require&sslrootcert={wrong_ca}"):
        with pytest.raises(LoginRefused, match="certificate verify failed"):
            await connect(options)


@pytest.mark.parametrize("dialect", SERVERS)
async def test_a_wrong_password_is_not_an_outage(dialect: str) -> None:  # contract: C8
    server = secured(dialect)
    url = server.new_url().set(password="S3CR3T-ü")
    await assert_refused(plain(url), "password authentication failed|Access denied")
    server.set_password("app", "S3CR3T-ü")
    assert await encryption(plain(url)) == {True}


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_libpqs_environment_holds_for_async_connections(dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    url = plain(secured(dialect).new_url())
    monkeypatch.setenv("PGCHANNELBINDING", "require")
    await assert_refused(f"{url}?sslmode=disable", "channel binding")


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_urls_work_without_psycopg_3(dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: C8
    server, find_spec = secured(dialect), importlib.util.find_spec
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None if name == "psycopg" else find_spec(name))
    url = partial(server.with_options, server.new_url())
    assert await encryption(url("")) == {True}
    assert await encryption(url("sslmode=verify-full&sslrootcert={ca}&channel_binding=require")) == {True}
    await assert_refused(url("sslmode=verify-full&sslrootcert={wrong_ca}"), "certificate verify failed")


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_a_url_can_list_several_hosts(dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SEVERAL_HOSTS_DEFAULTS, "connect_timeout", "10")  # for a busy machine
    assert await encryption(plain(secured(dialect).new_url()).replace("@", "@127.0.0.1:1,")) == {True}


@pytest.mark.parametrize("dialect", ["mysql"])
async def test_the_scheme_of_mariadb_is_refused_for_mysql(database: Database) -> None:
    await assert_refused(database.parsed.set(drivername="mariadb"), "Use mysql://", UnsupportedDatabase)


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("postgresql://app:a@S3CR3T@db/shop", "percent-encode"),
        ("postgresql://app:a@S3CR3T?x=y@db/shop", "percent-encode"),
        ("postgresql://app:a@S3CR3T/x?y@db/shop", "percent-encode"),
        ("postgresql://db:5432/shop?password=a@S3CR3T", "percent-encode"),
        ("postgresql://db/shop?pgbouncer=true?sslmode=require", "Join options with &"),
        ("mysql://db/shop?reconnect=true;ssl-mode=REQUIRED", "Join options with &"),
        ("postgresql://db/shop?ssl", "ssl of its URL has no value"),
        ("postgresql://a,b/shop?sslmode:require", "sslmode of its URL has no value"),
        ("mysql://db/shop?ssl-ca=&charset=utf8mb4", "ssl-ca of its URL has no value"),
        ("mysql://app:S3CR3T@a,b/shop", "several hosts.*load balancer"),
        ("mariadb+pymysql://app:S3CR3T@a:3306,b:3306/shop", "several hosts.*load balancer"),
        ("mysql:///shop?host=a&host=b", "several hosts.*load balancer"),
        ("mysql://db/shop?connect_timeout=soon", "URL is invalid.*soon"),
        ("postgresql:///shop?host=a,b&port=1,2,3", "URL is invalid.*ports"),
        ("postgresql://app:S3CR3T/shop", "can't be read"),
        ("postgresql://db/shop?ssl=true&sslmode=disable", "contradict"),
        ("mysql://db/shop?ssl-mode=DISABLED&ssl-ca=ca.pem", "both on and off"),
        ("mysql://db/shop?ssl-mode=VERIFY", "VERIFY_IDENTITY"),
        ("mysql://db/shop?read_default_file=my.cnf", "pass it to App"),
    ],
)
def test_an_unclear_url_is_refused(url: str, says: str) -> None:  # contract: C8
    with pytest.raises(UnsupportedDatabase, match=says) as refused:
        App(url).migrate()
    assert "S3CR3T" not in "".join(traceback.format_exception(refused.value))


def test_unencoded_characters_are_accepted_where_they_are_unambiguous() -> None:  # contract: C8
    url = App("postgresql://me@azure:a?b/c@db/shop?sslrootcert=/etc/openssl@3/ca.pem").databases["default"].url
    assert (url.username, url.password, url.host) == ("me@azure", "a?b/c", "db")


@pytest.fixture(scope="module")
def two_servers() -> Iterator[list[OwnServer]]:
    servers = [OwnPostgres().start() for _ in range(2)]
    yield servers
    for server in servers:
        server.remove()


def set_read_only(server: OwnServer, value: bool) -> None:
    """Change the setting, and end the other sessions, as a demotion does."""
    with engine_of(server.url, "psycopg", poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as conn:
        conn.exec_driver_sql("SET default_transaction_read_only = off")
        conn.exec_driver_sql(f"ALTER ROLE postgres SET default_transaction_read_only = {value}")
        others = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        wait_until(lambda: not conn.exec_driver_sql(f"SELECT pg_terminate_backend(pid) {others}").all())


@pytest.mark.parametrize("dialect", ["postgresql"])
@pytest.mark.parametrize("source", ["postgresql:", "postgresql+psycopg2:", "postgresql+asyncpg:", *POSTGRESQL_DRIVERS])
async def test_of_several_hosts_the_writable_one_is_used(
    dialect: str, source: str, two_servers: list[OwnServer]
) -> None:
    """contract: V2"""
    hosts = [f"127.0.0.1:{server.port}" for server in two_servers]
    if source in POSTGRESQL_DRIVERS:
        query = {"host": hosts, "target_session_attrs": "read-write"}
        target = engine_of(sa.URL.create("postgresql", "postgres", database="postgres", query=query), source)
    else:
        target = f"{source}//postgres@{','.join(hosts)}/postgres?connect_timeout=10"

    def port(conn: sa.Connection, _db: object) -> int:
        return conn.exec_driver_sql("SELECT inet_server_port()").scalar_one()

    for server in two_servers:
        set_read_only(server, True)
    async with opened(target) as app:
        db = app.databases["default"]
        for primary in reversed(two_servers):
            with pytest.raises(DatabaseUnavailable, match=",".join(hosts)):
                db.run(port)
            with pytest.raises(DatabaseUnavailable, match=",".join(hosts)):
                await db.arun(port)
            set_read_only(primary, False)
            assert db.run(port) == await db.arun(port) == primary.port
            set_read_only(primary, True)


def test_a_dead_host_leaves_a_worker_time_for_the_next() -> None:  # contract: V2
    def timeout(url: str) -> int:
        made = recipe(App(url).databases["default"].url, is_async=False, pooler=False)
        assert made
        return int(str(made.url.query["connect_timeout"]))

    assert timeout("postgresql://a,b,c/shop") < min(FAIL_FAST_S, FIRST_TIMEOUT_S / 2)
    assert timeout("postgresql://a,b,c/shop?connect_timeout=7") == 7


def test_a_list_of_hosts_can_have_ipv6_addresses() -> None:  # contract: C8
    url = App("postgresql://app@[::1]:6432,[::2],db/shop").databases["default"].url
    assert url.query == {"host": "::1,::2,db", "port": "6432,5432,5432"}


@pytest.mark.rest
@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_async_calls_get_past_a_silent_host(dialect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SEVERAL_HOSTS_DEFAULTS, "connect_timeout", "4")  # a busy machine needs time for the other host
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = plain(secured(dialect).new_url()).replace("@", f"@127.0.0.1:{silent.getsockname()[1]},")
        async with opened(url) as app:
            assert await app.databases["default"].arun(is_encrypted)


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_a_prerelease_server_is_accepted(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "rowlock.store.dialects.postgresql.connector.startup_parameters",
        lambda _: StartupParameters(1, "19beta1", False),
    )
    async with opened(database.url) as app:
        assert app.databases["default"].run(lambda conn, _: conn.scalar(sa.select(7))) == 7


# --- engines -------------------------------------------------------------------------------------------------


@EACH_DRIVER
async def test_all_connections_of_a_worker_get_the_connect_args(dialect: str, driver: str) -> None:  # contract: C8
    server = secured(dialect)
    arguments = tls_arguments(server, driver, server.ca) | {"passwd" if driver == "mysqldb" else "password": PASSWORD}
    engine = engine_of(server.new_url("strict").set(password="wrong"), driver, connect_args=arguments)
    inbox = sa.Table("inbox", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.Text))
    seen: dict[str, bool] = {}
    async with opened(engine) as app:

        @app.job(name="plain", max_attempts=1, timeout=30, transactional=True)
        def in_thread(text: str, ctx: Context) -> None:
            seen[text] = is_encrypted(ctx.connection)

        @app.job(name="async", max_attempts=1, timeout=30, transactional=True)
        async def on_loop(text: str, ctx: Context) -> None:
            rows = await ctx.aconnection.stream(sa.select(sa.literal(text)))
            [streamed] = await rows.scalars().all()
            seen[streamed] = await ctx.aconnection.run_sync(is_encrypted)

        @app.subscribe(QueueTable(inbox, id="id", payload="body", claim=RowLock()), transactional=True)
        async def locked(body: str, ctx: Context) -> None:
            seen[body] = await ctx.aconnection.run_sync(is_encrypted)

        await app.amigrate()
        app.databases["default"].run(
            lambda conn, _: (inbox.create(conn), conn.execute(inbox.insert(), {"body": "row"}))
        )
        ids = [in_thread.enqueue("sync 🔒").id, (await on_loop.aenqueue("async 🔒")).id]
        async with app.worker():
            await wait_until_async(lambda: len(seen) == 3)
        assert seen == {"sync 🔒": True, "async 🔒": True, "row": True}
        assert [app.jobs.get(id_).state for id_ in ids] == ["succeeded"] * 2

        with TestApp(app, engine=engine) as case, case.engine().connect() as conn:
            assert is_encrypted(conn)
        if isinstance(engine, sa.Engine):
            engine.dispose()


@EACH_DRIVER
async def test_no_connection_accepts_a_certificate_that_the_engine_refuses(dialect: str, driver: str) -> None:
    # contract: C8
    server = secured(dialect)
    engine = engine_of(server.new_url(), driver, connect_args=tls_arguments(server, driver, server.wrong_ca))
    await assert_refused(engine, "(?i)certificate.*check its TLS options")


@EACH_DRIVER
async def test_do_connect_supplies_each_new_password(dialect: str, driver: str) -> None:  # contract: C8
    server = secured(dialect)
    engine = engine_of(server.new_url(), driver, connect_args=tls_arguments(server, driver, server.ca))
    if (dialect, driver) == ("mysql", "asyncmy") and importlib.metadata.version("asyncmy").startswith("0.2."):
        pytest.skip("this asyncmy itself can't do MySQL's first login over TLS")
    tokens: list[str] = []

    @sa.event.listens_for(getattr(engine, "sync_engine", engine), "do_connect")
    def sign_in(_dialect: Any, _record: Any, _args: Any, params: dict[str, Any]) -> None:
        if not tokens:
            raise RuntimeError("the vault refuses the key S3CR3T")
        params["passwd" if driver == "mysqldb" else "password"] = tokens[-1]

    def connect_and_drop(conn: sa.Connection, _db: object) -> None:
        assert is_encrypted(conn)
        conn.invalidate()

    await assert_refused(engine, "RuntimeError: raised by the engine's creator or listener", DatabaseUnavailable)
    async with opened(engine) as app:
        for token in ("first", "second"):
            tokens.append(token)
            server.set_password("app", token)
            await app.databases["default"].arun(connect_and_drop)
            app.databases["default"].run(connect_and_drop)


@pytest.mark.parametrize("dialect", ["postgresql"])
@pytest.mark.parametrize(("driver", "option"), [("psycopg2", "creator"), ("asyncpg", "async_creator")])
async def test_a_creator_opens_every_connection(dialect: str, driver: str, option: str) -> None:  # contract: C8
    dsn = plain(secured(dialect).new_url())
    creator = partial(importlib.import_module(driver).connect, dsn)
    assert await encryption(engine_of(sa.make_url("postgresql://"), driver, **{option: creator})) == {True}


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_sync_and_async_calls_each_use_their_own_engine(database: Database) -> None:  # contract: C8
    async with opened((engine_of(database.parsed, "psycopg2"), engine_of(database.parsed, "asyncpg"))) as app:
        db = app.databases["default"]
        assert db.run(lambda conn, _: conn.dialect.driver) == "psycopg2"
        assert await db.arun(lambda conn, _: conn.dialect.driver) == "asyncpg"


@pytest.mark.parametrize("dialect", ["postgresql"])
@pytest.mark.parametrize("driver", POSTGRESQL_DRIVERS)
async def test_a_worker_listens_with_each_driver(dialect: str, driver: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: K4, C8
    server = secured(dialect)
    engine = engine_of(server.new_url("strict"), driver, connect_args=tls_arguments(server, driver, server.ca))
    heard: list[Any] = []
    init = Listener.__init__
    monkeypatch.setattr(Listener, "__init__", lambda self, *args: init(self, *args[:-1], {args[0]: heard.append}))
    async with opened(engine) as app:

        @app.job(name="ping", max_attempts=1, timeout=30)
        def ping() -> None: ...

        async with app.worker():
            await wait_until_async(lambda: heard == [None])  # None: a new connection listens
            server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'")
            await wait_until_async(lambda: heard == [None, None])
            app.databases["default"].run(lambda conn, _: conn.exec_driver_sql("NOTIFY rowlock, 'mail'"))
            await wait_until_async(lambda: {"mail"} in heard)


@pytest.mark.parametrize("dialect", ["postgresql"])
async def test_the_listener_sees_a_loss_that_its_driver_reports_after_closing_the_socket(
    dialect: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K4. With TLS, asyncio closes the socket one iteration before it tells asyncpg. A poll can end between.
    server, poll, heard, losses = secured(dialect), AsyncpgNotifications.poll, [], []

    def poll_with_late_report(self: AsyncpgNotifications) -> Any:
        try:
            return poll(self)
        except ConnectionResetError:
            losses.append(self)
            if len(losses) > 2:
                raise
            return set()

    monkeypatch.setattr(AsyncpgNotifications, "poll", poll_with_late_report)
    monkeypatch.setattr(Listener, "_dispatch", lambda _, notified: heard.append(notified))
    monkeypatch.setattr("rowlock.worker.maintenance.listener.IDLE_HEARTBEAT_S", 3_600)
    engine = engine_of(server.new_url("strict"), "asyncpg", connect_args=tls_arguments(server, "asyncpg", server.ca))
    async with opened(engine) as app:

        @app.job(name="ping", max_attempts=1, timeout=30)
        def ping() -> None: ...

        async with app.worker():
            await wait_until_async(lambda: None in heard)
            server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'")
            await wait_until_async(lambda: len(losses) > 2 and heard.count(None) > 1)


@pytest.mark.parametrize(("dialect", "driver"), [("postgresql", "psycopg2"), *on_mysql(("mysqldb",), ("pymysql",))])
async def test_an_async_call_on_a_sync_engine_can_be_cancelled(dialect: str, driver: str) -> None:
    # contract: C8. The check for leftover threads shows that the driver stops waiting, too.
    server = secured(dialect)
    engine = engine_of(server.new_url(), driver, connect_args=tls_arguments(server, driver, server.ca))
    sleep, running = "SELECT SLEEP(600)", "information_schema.processlist WHERE db = DATABASE() AND info"
    if dialect == "postgresql":
        sleep, running = "SELECT pg_sleep(600)", "pg_stat_activity WHERE query"
    async with opened(engine) as app:

        async def ask(sql: str) -> Any:
            return await app.databases["default"].arun(lambda conn, _: conn.exec_driver_sql(sql).scalar())

        sleeping = asyncio.create_task(ask(sleep))
        await wait_until_async(partial(ask, f"SELECT 1 FROM {running} = '{sleep}'"))
        sleeping.cancel()
        with pytest.raises(asyncio.CancelledError):
            await sleeping
        assert await ask("SELECT 7") == 7


@pytest.mark.parametrize(
    ("driver", "dsn"),
    [
        ("psycopg2", "postgresql://app:S3CR3T%x@db/shop"),
        ("psycopg2", "postgresql+psycopg2://app:S3CR3T@db/shop?sslmode=require"),
        ("psycopg2", "postgresql://app:S3CR3T/x@db/shop"),
        ("psycopg2", "postgresql://app:x@S3CR3T@db/shop"),
        ("psycopg", "host=db password=a S3CR3T=="),
        ("asyncpg", "postgresql://app:S3CR3T/x@db/shop"),
    ],
)
async def test_a_creators_malformed_connection_string_is_not_quoted(driver: str, dsn: str) -> None:  # contract: C8
    creator = partial(importlib.import_module(driver).connect, dsn)
    option = "async_creator" if driver == "asyncpg" else "creator"
    engine = engine_of(sa.make_url("postgresql://"), driver, **{option: creator})
    for error in await assert_refused(engine, "can't be parsed"):
        assert "S3CR3T" not in "".join(traceback.format_exception(error))


@pytest.mark.parametrize("option", ["sslkey", "sslpassword", "pwd"])
def test_a_drivers_reason_hides_the_options_that_a_shown_url_hides(option: str) -> None:  # contract: C8
    db = App(f"postgresql://app@db/shop?{option}=S3CR3T&sslcert=client.pem").databases["default"]
    message = str(connect_failed(db, psycopg.OperationalError('"S3CR3T" does not fit "client.pem"')))
    assert '"***" does not fit "client.pem"' in message


async def test_a_refusal_that_is_not_utf8_is_readable() -> None:  # contract: C8
    creator = "FATAL: Passwort für app ist falsch".encode("latin-1").decode  # fails as psycopg2 does
    await assert_refused(
        sa.create_engine("postgresql+psycopg2://", creator=creator), "app ist falsch", DatabaseUnavailable
    )


def test_a_sync_call_does_not_wait_forever_for_an_async_creator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rowlock.store.connections.bridge.CONNECT_TIMEOUT_S", 0.05)
    gave_up = threading.Event()

    async def creator() -> None:
        gave_up.wait(5)
        raise RuntimeError

    with pytest.raises(DatabaseUnavailable, match="TimeoutError"):
        App(create_async_engine("postgresql+asyncpg://", async_creator=creator)).migrate()
    gave_up.set()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("dialect", ["postgresql"])
def test_a_fork_does_not_wait_for_its_parents_connection_thread(database: Database) -> None:  # contract: C8
    with closing(App(engine_of(database.parsed, "asyncpg"))) as app, app.databases["default"].begin() as conn:
        if (child := os.fork()) == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(10)
            try:
                conn.scalar(sa.select(1))
            finally:
                os._exit(0 if "connection is closed" in str(sys.exception()) else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert conn.scalar(sa.select(7)) == 7


def test_another_driver_is_refused_by_name() -> None:  # contract: C8
    with pytest.raises(UnsupportedDatabase, match=r"driver pg8000.*psycopg, psycopg2, asyncpg"):
        App(sa.create_engine("postgresql+pg8000://db/shop"))


@pytest.mark.parametrize("dialect", ["mariadb"])
async def test_a_callers_aiomysql_that_cannot_send_bytes_is_refused_by_name(
    app: App, ping: Any, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aiomysql.connection.escape_bytes_prefixed", "as in PyMySQL 1.2", raising=False)
    engine = create_async_engine(database.parsed.set(drivername="mysql+aiomysql"), poolclass=sa.NullPool)
    async with engine.begin() as conn:
        with pytest.raises(UnsupportedDatabase, match="aiomysql"):
            await ping.using(conn, key="a").aenqueue()
    await app.aclose()


@pytest.mark.parametrize("dialect", SERVERS[1:])
async def test_a_login_that_is_cancelled_as_its_handshake_ends_breaks_no_other(
    dialect: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: C8
    protocol = asyncio.sslproto.SSLProtocol
    complete = protocol._on_handshake_complete

    def cancel_first(*arguments: Any) -> None:
        monkeypatch.setattr(protocol, "_on_handshake_complete", complete)
        login.cancel()
        asyncio.get_running_loop().call_soon(complete, *arguments)

    async with opened(plain(secured(dialect).new_url())) as app:
        db = app.databases["default"]
        monkeypatch.setattr(protocol, "_on_handshake_complete", cancel_first)
        login = asyncio.create_task(db.arun(is_encrypted))
        with pytest.raises(asyncio.CancelledError):
            await login
        assert await db.arun(is_encrypted)
    gc.collect()  # an unclosed transport warns


# --- last, because it restarts the servers --------------------------------------------------------------------


@pytest.mark.parametrize("dialect", SERVERS)
async def test_a_server_without_tls_is_used_only_if_the_url_allows_it(dialect: str) -> None:  # contract: C8
    url = plain(secured(dialect, tls=False).new_url())
    assert await encryption(url) == {False}
    await assert_refused(f"{url}?sslmode=require", "Check its TLS options")


@pytest.mark.databases("mariadb", reason="C8: only MySQL's drivers need the check")
@pytest.mark.parametrize("is_gone", [True, False], ids=["removed", "not called"])
async def test_a_driver_that_evades_the_tls_check_is_refused(
    database: Database, is_gone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: C8
    for module, subclass in (("pymysql.connections", "_pymysql_class"), ("asyncmy.connection", "_asyncmy_class")):
        base = importlib.import_module(module).Connection
        if is_gone:
            monkeypatch.setattr(f"{module}.Connection", object)
        else:
            hook = {"_request_authentication": base._request_authentication}
            evading = type("Evading", (getattr(connecting, subclass)(Mode.DISABLED),), hook)
            monkeypatch.setattr(connecting, subclass, lambda _, evading=evading: evading)
    url = sa.make_url(database.url).update_query_dict({"ssl-mode": "DISABLED"})
    await assert_refused(plain(url), "can't enforce the TLS mode", UnsupportedDatabase)
