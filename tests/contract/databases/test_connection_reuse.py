"""Rowlock's connections and locks in the application's process (E8)."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, BatchEnded, JobGroup
from support.databases import Database
from support.waiting import wait_until
from support.zygote import run_python

SERVERS = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="E8: SQLite has no sessions")


@pytest.fixture
def then(jobs: JobGroup) -> Any:
    @jobs.job(max_attempts=1, timeout=30)
    def then(batch: BatchEnded) -> None: ...

    return then


@SERVERS
async def test_batch_blocks_reuse_their_connection(app: App, ping: Any, then: Any) -> None:
    # contract: P3
    async def blocks() -> None:
        with app.batch(then=then) as batch:
            ping.using(batch=batch).enqueue()
        async with app.batch(then=then) as batch:
            await ping.using(batch=batch).aenqueue()

    def connected(connection: Any, _record: Any) -> None:
        opened.append(connection)

    opened: list[Any] = []
    await blocks()
    sa.event.listen(sa.Pool, "connect", connected)
    try:
        await blocks()
    finally:
        sa.event.remove(sa.Pool, "connect", connected)
    assert opened == []


@SERVERS
def test_connections_end_with_their_event_loop(app: App, ping: Any, database: Database) -> None:
    # contract: E8
    app.close()
    for _ in range(3):
        asyncio.run(ping.aenqueue())
    wait_until(lambda: not database.sessions())


FORK = """
import os, signal
from rowlock import App

app = App("sqlite:///jobs.db")

@app.job(max_attempts=1, timeout=5, name="ping")
def ping() -> None: ...

app.migrate()
with app.databases["default"]._lock, app._meter._lock:  # as another thread holds them during its enqueue
    if os.fork() == 0:
        signal.alarm(20)
        print(ping.enqueue().created, flush=True)
        os._exit(0)
os.wait()
"""


@pytest.mark.rest
def test_a_fork_during_an_enqueue_can_enqueue(tmp_path: Path) -> None:
    # contract: E8
    (tmp_path / "fork.py").write_text(FORK)
    done = run_python(tmp_path / "fork.py", folder=tmp_path)
    assert done.stdout == "True\n", done.stderr
