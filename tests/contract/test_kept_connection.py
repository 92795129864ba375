"""A worker keeps one connection checked out, and checks it as the pool would (K2)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.util import await_only

from rowlock import App
from rowlock.errors import DatabaseUnavailable
from rowlock.store import direct, engines, kept_connection
from rowlock.store.database import Database as Store
from support.databases import Database
from support.live import Live
from support.proxy import Proxy
from support.waiting import wait_until_async

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has a writer thread instead")
ONE = sa.text("SELECT 1 AS one")


def poll(conn: sa.Connection, _: Store) -> Any:
    """Send a statement on the short way, and return the driver's connection."""
    direct.fetch(conn, ONE, {})
    return conn.connection.dbapi_connection


def poll_until(conn: sa.Connection, db: Store, began: asyncio.Event, done: asyncio.Event) -> None:
    poll(conn, db)
    began.set()
    await_only(done.wait())


def checked_out(db: Store) -> int:
    pool: Any = db.async_engine().pool
    return pool.checkedout()


@pytest.fixture
def proxy(migrated_database: Database) -> Iterator[Proxy]:
    with Proxy(migrated_database.url) as made:
        yield made


@asynccontextmanager
async def keeping(target: Any, **options: Any) -> AsyncGenerator[Store]:
    db = Store("default", target, **options)
    db.keep_connection()
    try:
        yield db
    finally:
        await db.aclose()


async def test_a_worker_keeps_a_connection_until_it_stops(app_factory: Callable[..., App], database: Database) -> None:
    # contract: K2
    live = Live(app_factory, database)

    @live.jobs.job(max_attempts=1, timeout=30)
    async def note() -> None: ...

    async with live.worker():
        db = live.app.databases["default"]
        await wait_until_async(lambda: db._kept is not None and db._kept._conn is not None)
    assert checked_out(db) == 0


async def test_only_the_short_way_keeps_its_connection(migrated_database: Database) -> None:
    # contract: K2
    async with keeping(migrated_database.url) as db:
        await db.aread(poll)
        assert checked_out(db) == 1
        await db.aread(lambda conn, _: conn.execute(ONE).all())
        assert checked_out(db) == 0
        await asyncio.gather(*(db.aread(poll) for _ in range(3)))
        assert checked_out(db) == 1
        await db.release_connection()
        await db.aread(poll)
        assert checked_out(db) == 0


async def test_a_limited_pool_and_a_given_engine_keep_none(migrated_database: Database, engine: sa.Engine) -> None:
    # contract: K2
    for target, pool in ((migrated_database.url, 1), (engine, None)):
        async with keeping(target, pool=pool) as db:
            await db.aread(poll)
            assert checked_out(db) == 0


async def test_all_expired_connections_are_replaced_in_turn(
    migrated_database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: K2
    async with keeping(migrated_database.url) as db:
        old = set(await asyncio.gather(*(db.aread(poll) for _ in range(3))))
        monkeypatch.setattr(kept_connection, "AFTER_FAILURE_S", 600.0)
        db.expire_connections()
        new = {await db.aread(poll) for _ in old}
        assert len(new - old) == len(old) > 1


async def test_an_idle_connection_is_pinged(proxy: Proxy) -> None:
    # contract: K2
    async with keeping(proxy.url) as db:
        first = await db.aread(poll)
        assert db._kept is not None
        db._kept._used_at -= engines.IDLE_BEFORE_CHECK
        proxy.mode("reset")
        proxy.mode("pass")
        assert await db.aread(poll) is not first


async def test_a_busy_connection_is_checked_too(proxy: Proxy) -> None:
    # contract: V2
    async with keeping(proxy.url) as db:
        first = await db.aread(poll)
        assert db._kept is not None
        assert db._kept._conn is not None
        db._kept._conn.info[engines.WRITABLE_AT] -= engines.IDLE_BEFORE_CHECK
        proxy.mode("reset")
        proxy.mode("pass")
        assert await db.aread(poll) is not first


async def test_a_check_that_hangs_replaces_all_connections(proxy: Proxy) -> None:
    # contract: K2
    def poll_and_age(conn: sa.Connection, db: Store) -> Any:
        conn.info[engines.WRITABLE_AT] -= engines.IDLE_BEFORE_CHECK
        return poll(conn, db)

    async with keeping(proxy.url) as db:
        old = set(await asyncio.gather(*(db.aread(poll_and_age) for _ in range(3))))
        proxy.after(b"", "blackhole")  # whatever is sent next
        call = asyncio.create_task(db.aread(poll))
        await asyncio.to_thread(proxy.cut.wait)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert not old & {await db.aread(poll) for _ in old}


async def test_a_disconnect_of_another_call_replaces_the_connection(proxy: Proxy) -> None:
    # contract: K2
    def poll_twice(conn: sa.Connection, db: Store) -> None:
        poll_until(conn, db, began, done)
        poll(conn, db)

    began, done = asyncio.Event(), asyncio.Event()
    async with keeping(proxy.url) as db:
        other = asyncio.create_task(db.aread(poll_twice))
        await began.wait()
        kept = await db.aread(poll)
        proxy.mode("reset")
        proxy.mode("pass")
        done.set()
        with pytest.raises(DatabaseUnavailable):
            await other
        assert await db.aread(poll) is not kept


async def test_a_cancelled_call_closes_the_connection(migrated_database: Database) -> None:
    # contract: K2
    began = asyncio.Event()
    async with keeping(migrated_database.url) as db:
        first = await db.aread(poll)
        call = asyncio.create_task(db.aread(poll_until, began, asyncio.Event()))
        await began.wait()
        call.cancel()
        await asyncio.wait([call])
        assert checked_out(db) == 0
        assert await db.aread(poll) is not first
