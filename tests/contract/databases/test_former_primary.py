"""Reads leave a former primary, also if it keeps their connections open and no write fails there."""

from collections.abc import Iterator
from contextlib import AsyncExitStack, closing

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App
from rowlock.errors import NotFound
from rowlock.store.connections import pool
from support.own import OwnPostgres, OwnServer
from support.proxy import Proxy
from support.urls import async_url, plain, sync_url


def migrated(like: OwnServer) -> Iterator[OwnServer]:
    server = type(like)().start()
    with closing(App(plain(server.url))) as app:
        app.migrate()
    yield server
    server.remove()


@pytest.fixture
def old(own_server: OwnServer) -> Iterator[OwnServer]:
    yield from migrated(own_server)


@pytest.fixture
def new(own_server: OwnServer) -> Iterator[OwnServer]:
    yield from migrated(own_server)


def demote(server: OwnServer) -> None:
    if isinstance(server, OwnPostgres):
        server.stop()
        (server.data / "standby.signal").touch()
        server.start()
    else:
        with sa.create_engine(sync_url(server.url), poolclass=sa.NullPool).connect() as conn:
            conn.exec_driver_sql("SET GLOBAL read_only = ON")


async def readers(url: str, missing_id: int, cleanup: AsyncExitStack) -> list[App]:
    """Return an application for each kind of target, with a sync and an async connection that have missed the job."""
    apps = [App(url), App(sa.create_engine(sync_url(url))), App(create_async_engine(async_url(url)))]
    for app in apps:
        cleanup.push_async_callback(app.aclose)
        with pytest.raises(NotFound):
            app.jobs.get(missing_id)
        with pytest.raises(NotFound):
            await app.jobs.aget(missing_id)
    return apps


@pytest.mark.rest
@pytest.mark.core
@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="V2: SQLite has no fail-over")
async def test_reads_leave_a_former_primary(old: OwnServer, new: OwnServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """contract: V2"""
    with closing(App(plain(new.url))) as writer:

        @writer.job(name="ping", max_attempts=1, timeout=5)
        def ping() -> None: ...

        id = ping.enqueue().id

    async def assert_found(apps: list[App]) -> None:
        for app in apps:
            assert app.jobs.get(id).job == (await app.jobs.aget(id)).job == "ping"

    async with AsyncExitStack() as cleanup:
        router = cleanup.enter_context(Proxy(old.url))
        connected_before = await readers(router.url, id, cleanup)
        demote(old)
        connected_after = await readers(router.url, id, cleanup)
        router.redirect(new.url)
        await assert_found(connected_after)
        monkeypatch.setattr(pool, "IDLE_BEFORE_CHECK", 0)
        await assert_found(connected_before)
