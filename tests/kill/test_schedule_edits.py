"""Four workers are killed at random, while schedules are edited and a deploy is rolled back (T5, T10, T13)."""

import json
import math
import os
import random
import runpy
import signal
import time
from collections import Counter
from datetime import datetime
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import Every
from rowlock.features.schedules import sql
from rowlock.store import schema
from support.databases import Database
from support.story import mostly_slow
from support.waiting import wait_until
from support.zygote import Forked

PROGRAM = """
import os
from datetime import timedelta
from rowlock import App, Every
from rowlock.features.schedules import heartbeats

app = App({url!r}, max_attempts=1, timeout=30, schedule_changes="follow")

@app.job(name="tick", schedule=Every(os.environ.get("TICK", "2s")), catch_up="all")
def tick(name: str = "declared") -> None: ...

if "TICK" in os.environ:
    heartbeats.INTERVAL, heartbeats.TIMEOUT = timedelta(seconds=0.3), timedelta(seconds=1)
"""


class Editor:
    """Edits schedules at random, and computes from the committed edits which runs are expected."""

    def __init__(self, program: Path, engine: sa.Engine) -> None:
        self.app, self.engine = runpy.run_path(str(program))["app"], engine
        self.live: dict[str, tuple[float, datetime]] = {}
        self.expected: Counter[tuple[str, float]] = Counter()
        self.at_delete: dict[str, int] = {}

    def put(self, name: str, interval: float, *, commit: bool = True) -> None:
        with self.engine.connect() as conn:
            call = self.app.declared_jobs["tick"].prepare(name)
            self.app.schedules.put(name, call, Every(interval), catch_up="all", connection=conn)
            [row] = conn.execute(schema.schedule.select().where(schema.schedule.c.id == sql.id_of(name)))
            if commit:
                conn.commit()
                self._expect(name, row.updated_at)
                self.live[name] = (interval, row.updated_at)

    def delete(self, name: str) -> None:
        assert self.app.schedules.delete(name)
        self.at_delete[name] = len(self.times(name))
        self._expect(name, datetime.now().astimezone())

    def _expect(self, name: str, until: datetime) -> None:
        if name in self.live:
            interval, since = self.live.pop(name)
            first, last = (math.floor(each.timestamp() / interval) for each in (since, until))
            self.expected.update((name, n * interval) for n in range(first + 1, last + 1))

    def times(self, name: str) -> list[float]:
        with self.engine.connect() as conn:
            rows = conn.execute(sa.select(schema.job.c.payload, schema.job.c.run_at)).all()
        return sorted(row.run_at.timestamp() for row in rows if json.loads(row.payload).get("name", "declared") == name)


@pytest.mark.timeout(300)
@mostly_slow("postgresql")
def test_each_occurrence_makes_one_job(database: Database, engine: sa.Engine, tmp_path: Path) -> None:
    # contract: T5 T10 T13
    (tmp_path / "shop.py").write_text(PROGRAM.format(url=database.url))
    editor, rng, log = Editor(tmp_path / "shop.py", engine), random.Random(1), tmp_path / "log"
    app, workers = editor.app, list[Forked]()
    app.migrate()
    app.queues.pause("default")  # so that no rescue changes a job's `run_at`
    log.touch()

    def start(tick: str) -> None:
        workers.append(Forked(["-m", "rowlock", "run", "shop:app"], tmp_path, {**os.environ, "TICK": tick}, log))

    def kill(worker: Forked) -> None:
        worker.send_signal(signal.SIGKILL)
        worker.wait(20)

    def deploy(tick: str) -> None:
        rng.shuffle(workers)
        for _ in range(4):
            for _ in range(8):
                editor.put(rng.choice(list(editor.live)), rng.choice([1, 1.25, 1.5]), commit=rng.random() < 0.8)
                time.sleep(rng.uniform(0, 0.15))
            editor.delete(rng.choice(list(editor.live)))
            time.sleep(-time.time() % 0.25 + rng.uniform(0, 0.02))  # when schedulers are in their transactions
            kill(workers.pop(0))
            start(tick)

    try:
        for _ in range(4):
            start("2s")
        wait_until(lambda: editor.times("declared"), 90, "the first run")
        for n in range(20):
            editor.put(f"s{n}", 1)
        deploy("1s")
        wait_until(lambda: any(at % 2 for at in editor.times("declared")), 90, "the new version")
        deploy("2s")
        wait_until(lambda: app.schedules.get("tick").state == "ok", 90, "the rollback")
        rolled_back_at = time.time()
        for name in list(editor.live):
            editor.put(name, 366 * 86_400)
        wait_until(lambda: editor.times("declared")[-1] > rolled_back_at + 1, 90, "the old version")
        wait_until(lambda: not any(info.lag for info in app.schedules.list()), 90, "the last runs")
    finally:
        for worker in workers:
            kill(worker)
        app.close()
    assert editor.expected.total() > 50
    for name in (*editor.live, *editor.at_delete):
        expected = sorted(at for each, at in editor.expected if each == name)
        assert editor.times(name) == expected[: editor.at_delete.get(name)], name
    declared = editor.times("declared")
    assert len(declared) == len(set(declared))
    assert set(declared) >= set(range(int(declared[0]), int(declared[-1]), 2))
    assert not any(at % 2 for at in declared if at > rolled_back_at)
