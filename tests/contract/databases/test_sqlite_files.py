"""SQLite files that can't be used are refused, with the file and what to do. Locked ones are shared (E8, Z1, C7)."""

import asyncio
import os
import random
import re
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.errors import DatabaseUnavailable, LoginRefused, UnsupportedDatabase
from rowlock.store import migrations
from rowlock.store.connections.database import Database as Store
from support.waiting import Signal, wait_until

SQLITE = pytest.mark.databases("sqlite", reason="a file and its modes are SQLite's")


def doors(url: str) -> list[Callable[[], object]]:
    """Return the calls with which an app can first touch this database."""
    jobs = JobGroup()
    job = jobs.declare("j", max_attempts=1, timeout=1)
    app = App(url, include=[jobs])

    def start() -> None:
        with app.worker_thread():
            raise AssertionError("it started")

    def enqueue() -> None:
        try:
            job.enqueue()
        finally:
            app.close()

    return [app.migrate, enqueue, start]


@SQLITE
def test_a_file_system_without_shared_memory_can_have_no_write_ahead_log(dialect: str, tmp_path: Path) -> None:
    # contract: E8, Z1
    # In DELETE mode a handler's writes would block every reader.
    file = tmp_path / "jobs.db"
    for door in doors(f"sqlite:///{file.as_uri()}?vfs=unix-dotfile&uri=true"):  # uses lock files, like a network mount
        with pytest.raises(UnsupportedDatabase, match=r"jobs\.db['\"] can't use write-ahead logging .*'delete'"):
            door()


@SQLITE
@pytest.mark.parametrize(
    "url",
    [
        "sqlite://",
        "sqlite:///:memory:",
        "sqlite:///file:x?mode=memory&cache=shared&uri=true",
        "sqlite:///file::memory:?cache=shared&uri=true",
    ],
)
def test_a_database_in_memory_is_refused(dialect: str, url: str) -> None:
    # contract: E8, Z1
    for door in doors(url):
        with pytest.raises(UnsupportedDatabase, match="Rowlock needs a SQLite file"):
            door()


@SQLITE
def test_a_read_only_file_is_refused(dialect: str, tmp_path: Path) -> None:
    # contract: E8, Z1
    file = tmp_path / "jobs.db"
    made = App(f"sqlite:///{file}")
    made.migrate()
    made.close()
    for door in doors(f"sqlite:///{file.as_uri()}?mode=ro&uri=true")[1:2]:
        with pytest.raises(LoginRefused, match=re.escape(f"opens {file} read-only")):
            door()


@SQLITE
def test_a_file_that_is_no_database_is_refused(dialect: str, tmp_path: Path) -> None:
    # contract: E8, Z1
    file = tmp_path / "jobs.db"
    file.write_text("a text that is no database" * 100)
    for door in doors(f"sqlite:///{file}"):
        with pytest.raises(LoginRefused, match=re.escape(f"{file} isn't a SQLite database")):
            door()
    assert file.read_text() == "a text that is no database" * 100


@SQLITE
def test_a_missing_path_is_named_in_the_error(dialect: str, tmp_path: Path) -> None:
    # contract: K2, Z1
    folder = tmp_path / "not" / "mounted"
    for url, says in [
        (f"sqlite:///{folder}/jobs.db", f"Its directory doesn't exist: create or mount {folder}"),
        (f"sqlite:///{tmp_path}", "Its path is a directory"),
        (f"sqlite:///{tmp_path.as_uri()}/no.db?mode=rw&uri=true", "Its file doesn't exist"),
    ]:
        for door in doors(url):
            with pytest.raises(DatabaseUnavailable, match=re.escape(says)):
                door()
    folder.mkdir(parents=True)
    app = App(f"sqlite:///{folder}/jobs.db")  # the same URL works once the folder exists
    assert app.migrate()
    app.close()


def test_a_new_file_that_somebody_writes_to_is_waited_for(tmp_path: Path) -> None:
    # contract: S1, K2
    path = tmp_path / "new.db"
    writer = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    writer.execute("CREATE TABLE invoice (id INTEGER)")
    writer.execute("BEGIN IMMEDIATE")
    soon = threading.Timer(0.2, lambda: writer.execute("COMMIT"))
    soon.start()
    store = Store("default", f"sqlite:///{path}", wait_ms=20_000)
    try:
        assert "rowlock_job" in store.run(migrations.migrate)
    finally:
        soon.join()
        writer.close()
        store.close()


@pytest.mark.rest
async def test_constant_writes_on_a_slow_disk_leave_room_for_the_application(tmp_path: Path) -> None:  # contract: C7
    path, is_writing = tmp_path / "jobs.db", Signal()

    def write_slowly(conn: sa.Connection, db: Store) -> None:
        with db.transaction(conn):
            is_writing.set()
            threading.Event().wait(random.uniform(0.01, 0.03))

    async def write_constantly() -> None:
        while not application.done():
            await store.arun(write_slowly)

    def save_orders() -> None:
        with closing(sqlite3.connect(path, isolation_level=None)) as own:  # with the default timeout of 5 s
            for order in range(15):
                is_writing.clear()
                is_writing.wait()
                own.execute(f"CREATE TABLE order_{order} (id INTEGER)")

    with closing(Store("default", f"sqlite:///{path}", wait_ms=20_000)) as store:
        application = asyncio.create_task(asyncio.to_thread(save_orders))
        await asyncio.gather(*(write_constantly() for _ in range(3)))
        await application


@SQLITE
@pytest.mark.parametrize("name", ["shop", "my shop"])
def test_a_transactional_job_runs_on_an_absolute_uri(database: object, tmp_path: Path, name: str) -> None:
    # contract: E8
    (folder := tmp_path / name).mkdir()
    with closing(App(f"sqlite:///file:{quote(str(folder))}/shop.db?uri=true")) as app:

        @app.job(max_attempts=1, timeout=5, transactional=True)
        def book(ctx: Context) -> None: ...

        app.migrate()
        job = book.enqueue()
        with app.worker_thread():
            wait_until(lambda: app.jobs.get(job.id).state == "succeeded")


@SQLITE
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="K9: it reads Linux's /proc")
def test_a_stopped_worker_leaves_no_lock_file_and_no_descriptor(app: App, tmp_path: Path) -> None:
    # contract: K9
    def open_lock_files() -> list[str]:
        targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
        return [target for target in targets if target.startswith(f"{tmp_path}/test.db-rowlock")]

    for _ in range(2):
        with app.worker_thread():
            wait_until(open_lock_files)
        app.run_burst()
        assert open_lock_files() == []
        assert list(tmp_path.glob("*rowlock*")) == []
