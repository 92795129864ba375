"""Server detection, failover and clusters."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import OperationalError

from rowlock import App, Context
from rowlock.errors import DatabaseUnavailable, UnsupportedDatabase
from rowlock.store.driver_errors import address_of, unavailable
from rowlock.worker.monitoring.events import EventEmitter, Hooks
from rowlock.worker.monitoring.health import Health
from rowlock.worker.monitoring.outage import Outage, ServiceHealth
from support.databases import Database
from support.failures import database_error
from support.live import Live
from support.own import OwnMariaDB
from support.proxy import Proxy
from support.waiting import wait_until_async

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="SQLite has no server")


# contract: E4
@pytest.mark.databases("mariadb", reason="MySQL's URLs are what most users of MariaDB write")
async def test_a_mysql_url_may_lead_to_mariadb(
    app_factory: Callable[..., App], database: Database, engine: sa.Engine, async_engine: Any
) -> None:
    app_factory()
    app = App(database.url.replace("mariadb:", "mysql:"))  # a process that only enqueues

    @app.job(max_attempts=1, timeout=5)
    def works() -> None: ...

    with engine.begin() as conn:
        assert works.using(conn, key="new").enqueue().created
    async with async_engine() as own, own.begin() as conn:
        assert not (await works.using(conn, key="new").aenqueue()).created
        assert (await works.using(conn, key="other").aenqueue()).created
    await app.aclose()


# contract: V1
@pytest.mark.parametrize(
    ("dialect", "name", "reason"),
    [("mariadb", "TiDB", "ignores SKIP LOCKED"), ("postgresql", "CockroachDB", "advisory locks always succeed")],
)
async def test_unsupported_servers_are_refused_by_name(
    database: Database, dialect: str, name: str, reason: str
) -> None:
    assert database.server
    with Proxy(database.url) as proxy:
        if dialect == "mariadb":
            version = database.server.run("SELECT VERSION()")[0][0].encode()
            proxy.says = {version: b"8.0.11-TiDB-v8.5.6".ljust(len(version), b"0")[: len(version)]}
        else:  # the server's first words: "you are in", and from CockroachDB its version, too
            status = b"crdb_version\0CockroachDB CCL v26.1.0\0"
            entered = b"R\0\0\0\x08\0\0\0\0"
            proxy.says = {entered: entered + b"S" + (len(status) + 4).to_bytes(4, "big") + status}
        app = App(proxy.url)

        @app.job(max_attempts=1, timeout=5)
        def works() -> None: ...

        with pytest.raises(UnsupportedDatabase, match=f"{name}.*{reason}"):
            works.enqueue()
        with pytest.raises(UnsupportedDatabase, match=f"{name}.*{reason}"):
            async with app.worker():
                pass
        await app.aclose()


# contract: L8, V2
@SERVERS
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("notices", [False, True], ids=["at the end", "in the handler"])
async def test_a_server_that_dies_in_a_transactional_job_costs_no_attempt(
    app_factory: Callable[..., App],
    database: Database,
    engine: sa.Engine,
    is_async: bool,
    notices: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    runs = list[int]()

    def die(ctx: Context) -> bool:
        runs.append(ctx.attempt)
        if len(runs) == 1:
            proxy.mode("reset")
            proxy.mode("pass")
        return notices

    with Proxy(database.url) as proxy:
        live = Live(app_factory, database, url=proxy.url)
        if is_async:

            @live.jobs.job(max_attempts=1, count_interruptions=False, timeout=20, transactional=True)
            async def works(ctx: Context) -> None:
                if await asyncio.to_thread(die, ctx):
                    await ctx.aconnection.execute(sa.text("SELECT 1"))
        else:

            @live.jobs.job(max_attempts=1, count_interruptions=False, timeout=20, transactional=True)
            def works(ctx: Context) -> None:
                if die(ctx):
                    try:
                        ctx.connection.execute(sa.text("SELECT 1"))
                    except OperationalError as error:
                        raise RuntimeError("the shop's own words") from error

        def states() -> list[str]:
            with engine.connect() as conn:  # past the proxy
                return list(conn.exec_driver_sql("SELECT state FROM rowlock_job").scalars())

        works.enqueue()
        async with live.worker():
            await wait_until_async(lambda: states() == ["succeeded"], 20, lambda: f"{states()} after {runs}")
        await live.app.aclose()
    assert runs == [1, 1]
    assert not [line for line in caplog.records if line.levelno >= logging.ERROR]
    assert f"attempt 1 was rolled back by an outage: Database 'default' ({database.dialect}://127.0.0.1" in caplog.text


def fail_with(conn: sa.Connection, _db: object, number: int) -> None:
    conn.exec_driver_sql(f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}")


# contract: K2, V2
@pytest.mark.databases("mariadb", "mysql", reason="the error numbers are theirs")
def test_a_node_that_is_leaving_its_cluster_is_an_outage(app: App) -> None:
    for number in (1047, 1180, 3100, 3796, 3797, 3798, 3799, 4094):
        with pytest.raises(DatabaseUnavailable, match=f"error {number}"):
            app.databases["default"].run(fail_with, number)


# contract: V2
@pytest.mark.databases("mariadb", "mysql", reason="the error numbers are theirs")
def test_a_node_that_is_leaving_its_cluster_has_not_refused_the_login(database: Database) -> None:
    for number in (1047, 1205, 1213, 4094):
        command = f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}"
        app = App(database.parsed.update_query_dict({"init_command": command}))
        with pytest.raises(DatabaseUnavailable, match=f"error {number}"):
            app.migrate()
        app.close()


def test_messages_of_a_silent_server_name_its_host(caplog: pytest.LogCaptureFixture) -> None:  # contract: V2
    Outage(App("postgresql://db1/shop").databases["default"], EventEmitter(Hooks())).begun("claim", TimeoutError())
    assert "(claim: postgresql://db1/shop: TimeoutError)" in caplog.text


# contract: K2
@pytest.mark.databases("mariadb", "mysql", reason="the error numbers are theirs")
@pytest.mark.parametrize("number", [1213, 3101], ids=["Galera", "group replication"])
def test_conflicts_between_nodes_are_no_outage(app: App, number: int, caplog: pytest.LogCaptureFixture) -> None:
    db = app.databases["default"]
    with pytest.raises(OperationalError) as conflict:
        db.run(fail_with, number)
    health = ServiceHealth(Outage(db, EventEmitter(Hooks())), Health().beat("claim"))
    for _ in range(10):
        health.failed(conflict.value)
    assert not health.outage.is_recent
    [line] = caplog.messages
    assert "keeps conflicting with other transactions" in line
    assert f"error {number}" in line


@pytest.mark.parametrize(
    ("url", "hosts"),
    [
        ("postgresql://a:1,b/shop", "a:1,b:5432"),
        ("postgresql:///shop?host=a,b&port=1,2", "a:1,b:2"),
        ("postgresql:///shop?host=a&port=1", "a:1"),
        ("postgresql://[::1]:1,b:2/shop", "[::1]:1,b:2"),
    ],
)
def test_messages_have_the_port_of_each_host(url: str, hosts: str) -> None:  # contract: V2
    assert address_of(App(url).databases["default"]) == f"postgresql://{hosts}/shop"


# contract: K2
@pytest.mark.databases("postgresql", reason="several hosts in a URL are PostgreSQL's")
def test_messages_name_all_hosts_and_the_error(database: Database) -> None:
    app = App("postgresql://postgres@/shop?host=127.0.0.1:1&host=127.0.0.2:1&connect_timeout=2")
    with pytest.raises(DatabaseUnavailable, match=r"postgresql://127\.0\.0\.1:1,127\.0\.0\.2:1/shop"):
        app.migrate()
    app.close()
    db = App(database.url).databases["default"]
    with pytest.raises(
        DatabaseUnavailable, match=r"is read-only \(ReadOnlySqlTransaction, error 25006\)\. It may be a standby"
    ):
        db.run(lambda conn, _: conn.exec_driver_sql("BEGIN READ ONLY; CREATE TABLE t ()"))
    db.close()


# contract: K2
@pytest.mark.parametrize("url", ["postgresql://db/shop", "mysql://db/shop", "mariadb://db/shop", "sqlite:///shop.db"])
def test_a_full_disk_is_not_reported_as_an_unreachable_server(url: str) -> None:
    message = str(unavailable(App(url).databases["default"], database_error("disk full")))
    assert "is out of disk space" in message
    assert "password" not in message
    assert "S3CR3T" not in message


class _LoggingStatements(OwnMariaDB):
    def command(self) -> list[str]:
        return [*super().command(), "--log-bin=binlog", "--binlog-format=STATEMENT"]


@pytest.mark.rest
@pytest.mark.databases("mariadb", reason="V1: MySQL has the same rule, and starts slowly")
def test_statement_based_logging_is_refused(dialect: str) -> None:  # contract: V1
    server = _LoggingStatements()
    try:
        url = server.start().url
        with closing(App(url.update_query_dict({"init_command": "SET sql_log_bin = 0"}))) as app:
            app.migrate()
        with closing(App(url)) as app:

            @app.job(max_attempts=1, timeout=5)
            def works() -> None: ...

            with pytest.raises(UnsupportedDatabase, match="Set binlog_format to ROW or MIXED"), app.worker_thread():
                pass
    finally:
        server.remove()
