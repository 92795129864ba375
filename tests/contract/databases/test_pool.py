"""When a pool opens, keeps and closes its connections."""

import asyncio
import gc
import threading
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager, suppress
from time import monotonic
from typing import Any

import asyncpg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only

from rowlock import App, BatchEnded
from rowlock.errors import DatabaseUnavailable
from rowlock.store.connections import pool
from rowlock.store.connections.database import Database as Store
from rowlock.store.connections.engines import has_worked_since
from rowlock.worker.monitoring.outage import DATABASE_FAILURES
from support.databases import Database
from support.proxy import Proxy
from support.urls import async_url
from support.waiting import BOUND, wait_until, wait_until_async, work_for

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="C8: SQLite has no logins")


@asynccontextmanager
async def store(proxy: Proxy, **options: Any) -> AsyncGenerator[Store]:
    db = Store("default", proxy.url, **options)
    try:
        yield db
    finally:
        proxy.mode("reset")
        await db.aclose()


def ping(conn: sa.Connection, _: Store, barrier: asyncio.Barrier | None = None) -> Any:
    if barrier is not None:
        await_only(barrier.wait())
    conn.exec_driver_sql("SELECT 1").all()
    return conn.connection.dbapi_connection


async def burst(db: Store, size: int) -> set[Any]:
    barrier = asyncio.Barrier(size)
    return set(await asyncio.gather(*(db.aread(ping, barrier) for _ in range(size))))


async def test_bursts_reuse_their_connections(proxy: Proxy) -> None:  # contract: C8
    async with store(proxy) as db:
        assert await burst(db, 8) == await burst(db, 8)
        for _ in range(2):
            with db.begin(), db.begin():
                pass
        assert proxy.logins == 8 + 2


async def test_an_idle_pool_shrinks_to_one_connection(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: C8
    monkeypatch.setattr(pool, "MAX_IDLE_S", 0.05)
    async with store(proxy) as db:
        await burst(db, 3)
        await wait_until_async(lambda: proxy.connections == 1)
        with ExitStack() as stack:
            for _ in range(3):
                stack.enter_context(db.engine().connect())
        wait_until(lambda: proxy.connections == 2)


async def test_a_hosts_process_keeps_a_connection_whose_login_was_slow(proxy: Proxy) -> None:  # contract: C8
    async with store(proxy) as db:
        db.max_idle_s = 0.01
        db.run(ping)
        wait_until(lambda: proxy.connections == 0)
        proxy.pause(1)
        first = db.run(ping)
        await work_for(0.2)
        assert db.run(ping) is first


async def test_a_full_pool_says_so(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: C8
    monkeypatch.setattr(pool, "MAX_WAIT_S", 0.01)
    async with store(proxy, pool=1) as db:
        with db.engine().connect(), pytest.raises(DatabaseUnavailable, match=r"pool .* is full"):
            db.run(ping)
        async with db.async_engine().connect():
            with pytest.raises(DatabaseUnavailable, match=r"pool .* is full"):
                await db.aread(ping)


def test_a_keyed_enqueue_in_a_batch_needs_no_larger_pool(migrated_database: Database) -> None:  # contract: C8
    app = App(migrated_database.url, settings={"database": {"default": {"pool": 1}}})

    @app.job(max_attempts=1, timeout=30)
    def work() -> None: ...

    @app.job(max_attempts=1, timeout=30)
    def then(batch: BatchEnded) -> None: ...

    with app.batch(then=then) as batch:
        assert work.using(batch=batch, key="a").enqueue().created
    app.close()


@pytest.mark.parametrize("idle_s", [0, 3600], ids=["ping", "statement"])
async def test_silent_connections_cost_one_timeout(proxy: Proxy, monkeypatch: pytest.MonkeyPatch, idle_s: int) -> None:
    # contract: K2
    monkeypatch.setattr(pool, "IDLE_BEFORE_CHECK", idle_s)
    async with store(proxy) as db:
        old = await burst(db, 3)
        proxy.silence()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.aread(ping), 0.1)
        assert not old & await asyncio.wait_for(burst(db, 3), BOUND)


async def test_a_timeout_keeps_the_connections_that_have_answered(proxy: Proxy) -> None:  # contract: K2
    async with store(proxy) as db:
        old, barrier = await burst(db, 2), asyncio.Barrier(2)
        slow = asyncio.create_task(db.aread(ping, barrier))
        await wait_until_async(lambda: barrier.n_waiting)
        async with db.async_engine().connect():
            slow.cancel()
            await asyncio.wait([slow])
        assert await db.aread(ping) in old


@pytest.mark.sql
async def test_a_login_that_outlasts_a_restart_does_not_hide_it(proxy: Proxy) -> None:  # contract: L8, V2
    async with store(proxy) as db:
        proxy.stall()
        login = asyncio.create_task(db.aread(ping))
        await proxy.cut.wait_async()
        since = monotonic()
        proxy.resume()
        await login
        assert not await db.aread(has_worked_since, since)
        assert await db.aread(has_worked_since, monotonic())


@pytest.mark.sql
async def test_a_cut_connection_that_nobody_has_used_does_not_hide_a_restart(proxy: Proxy) -> None:  # contract: L8, V2
    async with store(proxy) as db, db.async_engine().connect() as old:
        since = monotonic()
        assert await db.aread(has_worked_since, since)
        proxy.mode("reset")
        proxy.mode("pass")
        with suppress(*DATABASE_FAILURES):
            await db.aread(ping)
        assert not await db.aread(has_worked_since, since)
        await old.invalidate()


async def test_a_timeout_in_the_last_request_of_a_login_keeps_the_other_connections(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: K2
    monkeypatch.setattr(pool, "IDLE_BEFORE_CHECK", 3600)  # so only a new connection is pinged
    async with store(proxy) as db:
        old = await db.aread(ping)
        proxy.after(db.dialect.connector.read_only_query.encode())
        on_old = asyncio.create_task(db.aread(ping))
        on_new = asyncio.create_task(db.aread(ping))
        await on_old
        await proxy.cut.wait_async()
        assert on_new.cancel()
        await asyncio.wait([on_new])
        assert await db.aread(ping) is old


@pytest.mark.rest
async def test_a_cancel_while_a_connection_is_given_up_logs_nothing(
    proxy: Proxy, caplog: pytest.LogCaptureFixture
) -> None:  # contract: K2
    async with store(proxy) as db:
        for turns in range(1, 8):
            await db.aread(ping)
            db.connection_health.note_read_only()
            replacing = asyncio.create_task(db.aread(ping))
            for _ in range(turns):
                await asyncio.sleep(0)
            replacing.cancel()
            await asyncio.wait([replacing])
        await db.aread(ping)
    gc.collect()  # asyncio reports a task's exception when it collects the task
    assert not [each.getMessage() for each in caplog.records if each.name == "asyncio"]


@pytest.mark.rest
@pytest.mark.databases("postgresql", reason="K2: the pool terminates only asyncpg's connections")
def test_only_its_own_thread_terminates_a_bridged_connection(database: Database) -> None:  # contract: K2
    threads: set[threading.Thread] = set()

    class Watched(asyncpg.Connection):
        def terminate(self) -> None:
            threads.add(threading.current_thread())
            super().terminate()

    db = Store("default", create_async_engine(async_url(database.url), connect_args={"connection_class": Watched}))
    old = db.run(ping)
    db.connection_health.note_read_only()
    assert db.run(ping) is not old
    db.close()
    assert threading.current_thread() not in threads


async def test_refused_logins_back_off(proxy: Proxy) -> None:  # contract: K2
    proxy.mode("reset")
    async with store(proxy) as db:
        errors = await asyncio.gather(*(db.aread(ping) for _ in range(15)), return_exceptions=True)
        assert {type(each) for each in errors} == {DatabaseUnavailable}
        assert proxy.logins <= 4
        began_at = monotonic()
        for _ in range(4):
            with pytest.raises(DatabaseUnavailable):
                db.run(ping)
        assert monotonic() - began_at >= 0.05 + 0.1 + 0.2


async def test_calls_share_the_open_connection_of_a_full_server(proxy: Proxy) -> None:  # contract: K2
    proxy.max_connections = 1
    async with store(proxy) as db:
        first = await db.aread(ping)
        assert set(await asyncio.gather(*(db.aread(ping) for _ in range(50)))) == {first}


async def test_a_silent_login_holds_up_no_other(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:  # contract: K2
    monkeypatch.setattr(pool, "LOGIN_WAIT_S", 0.05)
    async with store(proxy) as db:
        proxy.after(b"")
        silent = asyncio.create_task(db.aread(ping))
        await proxy.cut.wait_async()
        await db.aread(ping)
        assert silent.cancel()
        await asyncio.wait([silent])
