"""examples/reports.py under `rowlock run`: its lease is renewed, and after `kill -9` the row returns when it ends."""

import json
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

from support.databases import Database
from support.kill import TESTS, Worker
from support.waiting import wait_until

PROGRAM = """
import sys
import rowlock

sys.path.append({examples!r})
lease = rowlock.Lease
rowlock.Lease = lambda seconds: lease(seconds / {speed})
from reports import app
"""
REPORT_JOB = sa.table(
    "report_job", sa.column("attempt"), sa.column("locked_until", sa.DateTime), sa.column("payload", sa.LargeBinary)
)


@pytest.mark.parametrize("speed", [15, pytest.param(1, marks=pytest.mark.slow)], ids=["fast", "real time"])
@pytest.mark.foundation("A killed report returns after its lease, as attempt 2")
def test_a_killed_report_returns_after_its_lease_as_attempt_2(
    database: Database, engine: sa.Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, speed: int
) -> None:
    # contract: K1, K6, L5, Q5
    lease = timedelta(seconds=60 / speed)
    (tmp_path / "program.py").write_text(PROGRAM.format(examples=str(TESTS.parent / "examples"), speed=speed))
    monkeypatch.setenv("DATABASE_URL", database.sync_url.render_as_string(hide_password=False))

    def start(number: int) -> Worker:
        worker = Worker([sys.executable, "-m", "rowlock", "run", "program:app"], tmp_path, database.url, number)
        ending.callback(worker.reap)
        return worker.ready(60)

    def lease_end() -> datetime:
        with engine.connect() as conn:
            return conn.scalar(sa.select(REPORT_JOB.c.locked_until)).replace(tzinfo=UTC)

    with ExitStack() as ending:
        first = start(1)  # its start hook creates the table
        with engine.begin() as conn:
            conn.execute(REPORT_JOB.insert().values(payload=json.dumps({"title": "Year", "pages": 1_500}).encode()))
        wait_until(lambda: "(attempt 1)" in first.stderr)
        second, claimed_until = start(2), lease_end()
        wait_until(lambda: lease_end() > claimed_until, 60)
        first.kill()
        end = lease_end()
        assert end <= datetime.now(UTC) + lease + timedelta(seconds=1)  # MySQL's DATETIME has whole seconds
        wait_until(lambda: "Year: page" in second.stderr, 90)
        assert end <= datetime.now(UTC) < end + timedelta(seconds=20)
        assert "Year: page 1 of 1500 (attempt 2)" in second.stderr
