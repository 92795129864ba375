"""What a start reads and runs, and in which order (M1, M3, M5, K6)."""

import asyncio
import json
import logging
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup, Lease, QueueTable
from rowlock.errors import DatabaseUnavailable, SettingsError, StartRefused
from rowlock.model.settings.settings import source_file
from rowlock.store import migrations
from rowlock.testing import TestApp
from rowlock.worker.process import startup
from support.waiting import wait_until_async


@pytest.mark.foundation("Settings are strict, and come from config/setting.json")
async def test_the_settings_file_is_found_and_named(
    jobs: JobGroup, ping: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: M1
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "config/setting.json"
    file.parent.mkdir()
    file.write_text(json.dumps({"database": {"default": {"url": "sqlite:///real.db"}}, "job": {"workers": 9}}))
    app = App(include=[jobs])
    assert (app.settings.job.workers, App(settings={}).settings.job.workers) == (9, 4)
    with TestApp(app) as case:
        ping.enqueue()
        assert await case.adrain() == 1
    assert not (tmp_path / "real.db").exists()
    with caplog.at_level(logging.INFO, "rowlock"):
        async with app.worker():
            assert "read the settings from config/setting.json" in caplog.messages
    await app.aclose()
    file.write_text(json.dumps({"job": {"worker": 9}}))
    with pytest.raises(SettingsError, match=r"config/setting\.json: there is no setting job\.worker"):
        App()


@pytest.mark.foundation("One program runs as api, worker or all")
def test_mode_all_runs_whatever_the_program_has() -> None:
    # contract: M3
    def ping() -> None: ...

    def mode(*, job: bool, http: bool) -> str:
        app = App(settings={"runtime": {"mode": "all"}, "http": {"app": "shop:api"} if http else {}})
        if job:
            app.job(max_attempts=1, timeout=1)(ping)
        return startup.mode_of(app, None)

    assert (mode(job=True, http=True), mode(job=True, http=False)) == ("all", "worker")
    assert mode(job=False, http=True) == "api"
    with pytest.raises(StartRefused, match="Mode 'all' runs jobs, but this application has no job"):
        mode(job=False, http=False)


@pytest.mark.foundation("A start hook runs before the table is checked")
async def test_the_lifespan_is_entered_before_a_queue_table_is_checked(
    app_factory: Callable[..., App], jobs: JobGroup, engine: sa.Engine
) -> None:
    # contract: K6, M5
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("locked_until", sa.DateTime)
    table, steps = sa.Table("mail", sa.MetaData(), *columns), list[str]()

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        if steps:  # the first start finds no table
            table.create(engine)
            with engine.begin() as conn:
                conn.execute(table.insert())
        steps.append("entered")
        yield
        steps.append("left")

    @jobs.subscribe(QueueTable(table, id="id", lease="locked_until", claim=Lease()))
    async def send() -> None:
        steps.append("ran")

    app = app_factory(jobs, lifespan=lifespan)
    with pytest.raises(StartRefused, match="mail"):
        async with app.worker():
            pass
    assert steps == ["entered", "left"]
    async with app.worker():
        await wait_until_async(lambda: "ran" in steps)
    await app.aclose()
    assert steps[2:] == ["entered", "ran", "left"]


def test_a_drain_serves_a_table_that_the_lifespan_creates() -> None:
    # contract: K6
    columns = sa.Column("id", sa.Integer, primary_key=True), sa.Column("locked_until", sa.DateTime)
    table = sa.Table("mail", sa.MetaData(), *columns)

    @asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        with case.engine().begin() as conn:
            table.create(conn)
            conn.execute(table.insert())
        yield

    app = App("sqlite:////nowhere/at/all.db", lifespan=lifespan)

    @app.subscribe(QueueTable(table, id="id", lease="locked_until", claim=Lease()))
    def send() -> None: ...

    with TestApp(app) as case:
        assert case.drain() == 1


@pytest.mark.databases("postgresql", "mariadb", "mysql", reason="M5: on SQLite a start has no time limit")
async def test_a_busy_process_does_not_blame_the_database(app: App, ping: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: M5
    def slowly(step: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any, **options: Any) -> Any:
            end = time.monotonic() + 1.1
            while time.monotonic() < end:  # holds the event loop, like a process that gets no CPU
                pass
            return step(*arguments, **options)

        return run

    monkeypatch.setattr(startup, "FAIL_FAST_S", 1.0)
    monkeypatch.setattr(startup, "_ping", slowly(startup._ping))
    monkeypatch.setattr(startup, "migrate", slowly(migrations.migrate))
    async with app.worker():
        assert ping.enqueue().created
    await app.aclose()


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX links and permissions")
@pytest.mark.parametrize("wait", [False, True])
async def test_a_start_fails_or_tries_again_within_five_seconds(monkeypatch: pytest.MonkeyPatch, wait: bool) -> None:
    # contract: M5
    app, waited, pauses = App("postgresql://silent/shop"), list[float](), list[float]()

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 10:
            raise InterruptedError

    tick = AsyncMock(side_effect=lambda _tasks, timeout: waited.append(timeout))
    monkeypatch.setattr(startup, "asyncio", Mock(wraps=asyncio, wait=tick, sleep=AsyncMock(side_effect=pause)))
    monkeypatch.setattr(startup, "with_timeout", lambda _db, query, _seconds: query.close() or asyncio.Future())
    with pytest.raises(InterruptedError if wait else DatabaseUnavailable):
        await startup.prepare(app, Mock(), wait=wait)
    assert 0 < (max(pauses) if wait else sum(waited)) <= 5


def test_a_settings_file_that_links_to_nothing_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: M1
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config").mkdir()
    (tmp_path / "config/setting.json").symlink_to(tmp_path / "not-mounted.json")
    with pytest.raises(SettingsError, match=r"config/setting\.json can't be read"):
        App()


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX links and permissions")
@pytest.mark.parametrize("closed", [".", "config"])
def test_a_directory_without_permission(tmp_path: Path, closed: str) -> None:
    # contract: M1 (for example, after `sudo -u www` in another user's home)
    (tmp_path / "config").mkdir()
    user, before = os.geteuid(), Path.cwd()
    App(settings={})  # import everything first, because the other user may not be allowed to
    tmp_path.chmod(0o755)
    os.chdir(tmp_path)
    (tmp_path / closed).chmod(0)
    try:
        os.seteuid(user or 65_534)  # permissions don't apply to root
        if closed == ".":
            assert source_file(App().settings) is None
        else:
            with pytest.raises(SettingsError, match=r"config/setting\.json can't be read: Permission denied"):
                App()
    finally:
        os.seteuid(user)
        (tmp_path / closed).chmod(0o700)
        os.chdir(before)
