"""A bulk replay that is killed halfway keeps its progress, and the next replay does the rest (O2)."""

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

JOBS = 4 * bulk.BATCH
PROGRAM = """
import os
import sqlalchemy as sa
from rowlock import App
app = App(os.environ["NEWS_URL"])
updates = []

@sa.event.listens_for(sa.Engine, "after_cursor_execute")
def die_in_the_third_batch(_connection, _cursor, statement, *_):
    updates.append("UPDATE rowlock_job" in statement)
    if sum(updates) == 3:
        os.kill(os.getpid(), 9)
"""


@mostly_slow("postgresql")
def test_a_killed_bulk_replay_is_completed_by_the_next(tmp_path: Path, database: Database) -> None:
    # contract: O2, O6
    (tmp_path / "news.py").write_text(PROGRAM)
    with JobTable(database, real_time=True) as table:
        now = table.now()
        ids = table.add(JOBS, state="dead", error_category="failed", finished_at=now)
        others = [*table.add(5), *table.add(5, state="succeeded", finished_at=now)]
        before = table.rows(others)
        app = App(database.url)

        def count() -> int:
            return sum(entry.count for entry in app.audit.list().items)

        command = [sys.executable, "-m", "rowlock", "jobs", "replay", "news:app", "--job", "a", "-y"]
        assert subprocess.run(command, cwd=tmp_path, env={**os.environ, "NEWS_URL": database.url}).returncode == -9
        states = [row.state for row in table.rows(ids)]
        done = states.count("pending")
        assert done == 2 * bulk.BATCH
        assert states == ["pending"] * done + ["dead"] * (JOBS - done)  # the oldest first
        assert done == count()
        table.change(ids[done], priority=100)  # this waits until the server has rolled the third batch back
        assert app.jobs.replay(state="dead") == BulkResult(JOBS - done, 0, unknown=JOBS - done)
        assert {row.state for row in table.rows(ids)} == {"pending"}
        assert table.rows(others) == before
        app.close()
