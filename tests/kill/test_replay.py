"""A bulk replay that is killed in the middle: what it did stays done, the rest waits for the next one (O2)."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from rowlock import App
from rowlock.store.admin import bulk
from rowlock.types import BulkResult
from support.databases import Database
from support.jobtable import JobTable
from support.story import mostly_slow
from support.waiting import wait_until

PROGRAM = """
import os
from rowlock import App
app = App(os.environ["NEWS_URL"])
"""


@mostly_slow("postgresql")
def test_a_killed_bulk_replay_is_completed_by_the_next(tmp_path: Path, database: Database) -> None:
    # contract: O2, O6
    (tmp_path / "news.py").write_text(PROGRAM)
    with JobTable(database, real_time=True) as table:
        now = table.now()
        ids = table.add(6_000, state="dead", error_category="failed", finished_at=now)
        others = [*table.add(5), *table.add(5, state="succeeded", finished_at=now)]
        before = table.rows(others)
        app = App(database.url)

        def count() -> int:
            return sum(entry.count for entry in app.audit.list().items)

        command = [sys.executable, "-m", "rowlock", "jobs", "replay", "news:app", "--job", "a", "-y"]
        with subprocess.Popen(command, cwd=tmp_path, env={**os.environ, "NEWS_URL": database.url}) as replay:
            wait_until(lambda: count() >= 2 * bulk.BATCH or replay.poll() is not None, 120)
            replay.kill()
        states = [row.state for row in table.rows(ids)]
        done = states.count("pending")
        assert 0 < done < 6_000
        assert states == ["pending"] * done + ["dead"] * (6_000 - done)  # the oldest first
        assert done == count()
        assert app.jobs.replay(state="dead") == BulkResult(6_000 - done, 0, unknown=6_000 - done)
        assert {row.state for row in table.rows(ids)} == {"pending"}
        assert table.rows(others) == before
        app.close()
