"""A worker keeps one connection checked out, and checks it as the pool would (K2)."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.util import await_only

from rowlock import App
from rowlock.errors import DatabaseUnavailable
from rowlock.store.connections import pool
from rowlock.store.connections.database import Database as Store
from rowlock.store.connections.query_priority import QueryPriority, with_priority
from rowlock.store.driver import fast_path
from support.databases import Database
from support.live import Live
from support.proxy import Proxy
from support.waiting import wait_until_async

pytestmark = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="K2: SQLite has a writer thread instead")
ONE = sa.text("SELECT 1 AS one")


def poll(conn: sa.Connection, _: Store) -> Any:
    """Send a statement on the fast path, and return the driver's connection."""
    fast_path.fetch(conn, ONE, {})
    return conn.connection.dbapi_connection


def poll_until(conn: sa.Connection, db: Store, began: asyncio.Event, done: asyncio.Event) -> None:
    poll(conn, db)
    began.set()
    await_only(done.wait())


def checked_out(db: Store) -> int:
    return db.worker_connections().pool.checkedout()


async def query(db: Store, function: Callable[..., Any], *args: Any) -> Any:
    return await with_priority(QueryPriority.CLAIM, db.aread(function, *args))


def age(db: Store, entry: str) -> None:
    kept = db.worker_connections()._kept
    assert kept is not None
    kept.info[entry] -= pool.IDLE_BEFORE_CHECK


async def three_at_once(db: Store, function: Callable[..., Any] = poll) -> set[Any]:
    def meet(conn: sa.Connection, db: Store) -> Any:
        await_only(barrier.wait())
        return function(conn, db)

    barrier = asyncio.Barrier(3)
    return set(await asyncio.gather(*(query(db, meet) for _ in range(3))))


@asynccontextmanager
async def keeping(target: Any, **options: Any) -> AsyncGenerator[Store]:
    db = Store("default", target, **options)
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
        connections = db.worker_connections()
        await wait_until_async(lambda: connections._kept is not None)
    assert not connections.pool.opened_at


async def test_only_the_fast_path_keeps_its_connection(migrated_database: Database) -> None:
    # contract: K2
    async with keeping(migrated_database.url) as db:
        await query(db, poll)
        assert checked_out(db) == 1
        await query(db, lambda conn, _: conn.execute(ONE).all())
        assert checked_out(db) == 0
        await three_at_once(db)
        assert checked_out(db) == 1


async def test_a_given_engine_keeps_none(migrated_database: Database, engine: sa.Engine) -> None:
    # contract: K2
    async with keeping(engine) as db:
        await query(db, poll)
        assert checked_out(db) == 0


async def test_a_read_only_error_replaces_all_connections(migrated_database: Database) -> None:
    # contract: K2
    async with keeping(migrated_database.url) as db:
        old = await three_at_once(db)
        db.connection_health.note_read_only()
        assert len(await three_at_once(db) - old) == 3


async def test_an_idle_connection_is_pinged(proxy: Proxy) -> None:
    # contract: K2
    async with keeping(proxy.url) as db:
        first = await query(db, poll)
        age(db, pool.USED_AT)
        proxy.mode("reset")
        proxy.mode("pass")
        assert await query(db, poll) is not first


async def test_a_busy_connection_is_checked_too(proxy: Proxy) -> None:
    # contract: V2
    async with keeping(proxy.url) as db:
        first = await query(db, poll)
        age(db, pool.WRITABLE_AT)
        proxy.mode("reset")
        proxy.mode("pass")
        assert await query(db, poll) is not first


async def test_a_check_that_hangs_replaces_all_connections(proxy: Proxy) -> None:
    # contract: K2
    def poll_and_age(conn: sa.Connection, db: Store) -> Any:
        conn.info[pool.WRITABLE_AT] -= pool.IDLE_BEFORE_CHECK
        return poll(conn, db)

    async with keeping(proxy.url) as db:
        old = await three_at_once(db, poll_and_age)
        proxy.after(b"", "blackhole")  # whatever is sent next
        call = asyncio.create_task(query(db, poll))
        await asyncio.to_thread(proxy.cut.wait)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert not old & await three_at_once(db)


async def test_a_disconnect_of_another_call_replaces_the_connection(proxy: Proxy) -> None:
    # contract: K2
    def poll_twice(conn: sa.Connection, db: Store) -> None:
        poll_until(conn, db, began, done)
        poll(conn, db)

    began, done = asyncio.Event(), asyncio.Event()
    async with keeping(proxy.url) as db:
        other = asyncio.create_task(query(db, poll_twice))
        await began.wait()
        kept = await query(db, poll)
        proxy.mode("reset")
        proxy.mode("pass")
        done.set()
        with pytest.raises(DatabaseUnavailable):
            await other
        assert await query(db, poll) is not kept


async def test_a_cancelled_call_closes_the_connection(migrated_database: Database) -> None:
    # contract: K2
    began = asyncio.Event()
    async with keeping(migrated_database.url) as db:
        first = await query(db, poll)
        call = asyncio.create_task(query(db, poll_until, began, asyncio.Event()))
        await began.wait()
        call.cancel()
        await asyncio.wait([call])
        assert checked_out(db) == 0
        assert await query(db, poll) is not first
