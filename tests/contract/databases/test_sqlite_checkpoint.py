"""A worker keeps a SQLite file current, so that a plain copy of it lacks at most the last minute (E8)."""

import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from rowlock import App
from rowlock.worker.maintenance import heartbeat
from support.databases import Database
from support.waiting import wait_until

pytestmark = [pytest.mark.rest, pytest.mark.databases("sqlite", reason="E8: it is about SQLite's file")]


def connect(database: Database) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(database.sync_url.database, isolation_level=None))


def purchases_in_a_copy(database: Database, copy: Path) -> int | None:
    # Use another process, because closing the file here would drop SQLite's locks.
    subprocess.run(["cp", database.sync_url.database, copy], check=True)
    with closing(sqlite3.connect(copy)) as conn:
        try:
            return conn.execute("SELECT count(*) FROM purchase").fetchone()[0]
        except sqlite3.DatabaseError:  # the copy lacks the table, or a checkpoint has torn it
            return None


def run_one(app: App, ping) -> None:
    id = ping.enqueue().id
    wait_until(lambda: app.jobs.get(id).state == "succeeded")


def test_a_heartbeat_moves_commits_into_the_file(
    app: App, ping, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: E8
    monkeypatch.setattr(heartbeat, "PAUSE_S", 0.2)
    with app.worker_thread(), connect(database) as own:
        wait_until(app.workers.list)
        own.execute("CREATE TABLE purchase AS VALUES (1), (2), (3)")
        wait_until(lambda: purchases_in_a_copy(database, tmp_path / "copy.db") == 3)


def test_jobs_run_beside_a_long_reader(
    app: App, ping, database: Database, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # contract: E8
    monkeypatch.setattr(heartbeat, "PAUSE_S", 0.01)
    with connect(database) as reader, app.worker_thread():
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM rowlock_job").fetchall()
        for _ in range(20):
            run_one(app, ping)
    assert [line for line in caplog.records if line.levelname != "INFO"] == []


def test_starts_and_jobs_cause_no_checkpoint(app: App, ping, database: Database, tmp_path: Path) -> None:
    # contract: E8
    with connect(database) as own:
        own.execute("CREATE TABLE purchase AS VALUES (1)")
        own.execute("PRAGMA wal_checkpoint").fetchall()
        own.execute("INSERT INTO purchase VALUES (2)")
        with app.worker_thread():
            for _ in range(5):
                run_one(app, ping)
            assert purchases_in_a_copy(database, tmp_path / "copy.db") == 1
