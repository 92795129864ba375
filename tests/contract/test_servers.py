"""Server detection, failover and clusters."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import OperationalError

from rowlock import AdvisoryLock, App, Context, QueueTable, RowLock
from rowlock.errors import DatabaseUnavailable, StartRefused, UnsupportedDatabase
from support.databases import Database
from support.live import Live
from support.own import OwnMariaDB, free_port
from support.proxy import Proxy
from support.urls import plain, sync_url
from support.waiting import wait_until_async

GALERA = Path("/usr/lib/galera/libgalera_smm.so")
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
    [("mariadb", "TiDB", "locks nothing"), ("postgresql", "CockroachDB", "advisory locks always succeed")],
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


class Galera(OwnMariaDB):
    """A cluster of one node."""

    def command(self) -> list[str]:
        listen = f"gmcast.listen_addr=tcp://127.0.0.1:{free_port()}"
        options = ["on=ON", f"provider={GALERA}", "cluster-address=gcomm://", f"provider-options={listen}"]
        return [*super().command(), "--binlog-format=ROW", *(f"--wsrep-{option}" for option in options)]


# contract: V1
@pytest.mark.databases("mariadb", reason="V1: Galera is MariaDB's")
@pytest.mark.skipif(not GALERA.exists(), reason="V1 NOT TESTED: no Galera; apt-get install galera-4")
async def test_locks_are_refused_where_several_servers_accept_writes(dialect: str) -> None:
    node = Galera().start()
    try:
        table = sa.Table("mail", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
        engine = sa.create_engine(sync_url(node.url))
        table.create(engine)
        engine.dispose()

        async def start(claim: Any, **settings: str) -> None:
            app = App(settings={"database": {"default": {"url": plain(node.url), **settings}}})

            @app.subscribe(QueueTable(table, id="id", claim=claim))
            def send() -> None: ...

            try:
                async with app.worker():
                    pass
            finally:
                await app.aclose()

        for claim in (RowLock(), AdvisoryLock("mail")):
            with pytest.raises(StartRefused, match=r"'mail' .* a Galera cluster.*database\.default\.writers = \"one\""):
                await start(claim)
            await start(claim, writers="one")
    finally:
        node.remove()


# contract: L8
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

            @live.jobs.job(max_attempts=1, timeout=20, transactional=True)
            async def works(ctx: Context) -> None:
                if await asyncio.to_thread(die, ctx):
                    await ctx.aconnection.execute(sa.text("SELECT 1"))
        else:

            @live.jobs.job(max_attempts=1, timeout=20, transactional=True)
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
    assert f"attempt 1 was undone, and isn't counted: database 'default' ({database.dialect}://127.0.0.1" in caplog.text


# contract: K2
@pytest.mark.databases("mariadb", reason="Galera is MariaDB's")
def test_a_galera_node_without_quorum_is_an_outage(app: App) -> None:
    db = app.databases["default"]

    def answer(conn: sa.Connection, _: object) -> None:
        conn.exec_driver_sql(
            "BEGIN NOT ATOMIC SIGNAL SQLSTATE '08S01' SET MYSQL_ERRNO = 1047,"
            " MESSAGE_TEXT = 'WSREP has not yet prepared node for application use'; END"
        )

    with pytest.raises(DatabaseUnavailable, match="error 1047"):
        db.run(answer)


# contract: K2
@pytest.mark.databases("postgresql", reason="several hosts in a URL are PostgreSQL's")
def test_messages_name_all_hosts_and_the_error(database: Database) -> None:
    app = App("postgresql://postgres@/shop?host=127.0.0.1:1&host=127.0.0.2:1&connect_timeout=2")
    with pytest.raises(DatabaseUnavailable, match=r"postgresql://127\.0\.0\.1:1,127\.0\.0\.2:1/shop"):
        app.migrate()
    app.close()
    db = App(database.url).databases["default"]
    with pytest.raises(
        DatabaseUnavailable, match=r"is read-only \(ReadOnlySqlTransaction, error 25006\): it's a standby"
    ):
        db.run(lambda conn, _: conn.exec_driver_sql("BEGIN READ ONLY; CREATE TABLE t ()"))
    db.close()
