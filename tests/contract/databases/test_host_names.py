"""DNS lookups work while the event loop's default executor is saturated (L4)."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from rowlock import App, JobGroup
from rowlock.worker.runtime.event_loop import new_event_loop
from support.databases import Database
from support.proxy import Proxy
from support.waiting import wait_until_async

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="SQLite has no host")


@pytest.fixture
def named_url(database: Database) -> Iterator[str]:
    with Proxy(database.parsed) as proxy:
        yield proxy.url.replace("127.0.0.1", "localhost")


async def enqueue_and_run(app: App, ping: Any) -> None:
    """Do both while the default executor has no thread left."""
    loop, go_on, begun = asyncio.get_running_loop(), threading.Event(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, lambda: (begun.set(), go_on.wait(30)))
    try:
        async with asyncio.timeout(8):
            record = await ping.aenqueue()
            async with app.worker():

                async def succeeded() -> bool:
                    return (await app.jobs.aget(record.id)).state == "succeeded"

                await wait_until_async(succeeded)
    finally:
        go_on.set()
        await busy
        await app.aclose()


@SERVERS
def test_dns_lookups_avoid_the_default_executor(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, named_url: str
) -> None:
    # contract: L4
    app_factory(jobs)
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(enqueue_and_run(app_factory(jobs, url=named_url, migrate=False), ping))


@pytest.mark.databases("postgresql", reason="psycopg looks names up itself, and is what poolers get")
def test_dns_lookups_of_a_given_engine_avoid_the_default_executor(
    app_factory: Callable[..., App], jobs: JobGroup, ping: Any, named_url: str
) -> None:
    # contract: L4, C8
    app_factory(jobs)
    engine = create_async_engine(make_url(named_url).set(drivername="postgresql+psycopg"))
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(enqueue_and_run(app_factory(jobs, url=engine, migrate=False), ping))


@SERVERS
async def test_the_applications_loop_is_left_alone(app: App, ping: Any) -> None:
    # contract: L4
    loop = asyncio.get_running_loop()
    before = loop.getaddrinfo
    await ping.aenqueue()
    await app.aclose()
    assert loop.getaddrinfo == before
