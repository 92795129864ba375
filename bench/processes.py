"""What several processes do together, and what a transaction that stays open does to a queue.

`rowlock run bench.processes:app` runs the jobs, with the URL and the slots of the environment.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from bench.places import Place
from rowlock import App

URL, SLOTS = "BENCH_URL", "BENCH_SLOTS"
BURN_S = 0.005
WHAT = ("slots", "cores", "snapshot")
SLOT_COUNT, MANY = 96, 12
BATCHES = 6


async def nothing(n: int) -> None: ...


def burn(n: int) -> None:
    until = time.thread_time() + BURN_S
    while time.thread_time() < until:
        pass


def application(url: str, slots: int = 4) -> App:
    app = App(url, settings={"job": {"workers": slots}, "runtime": {"mode": "worker"}})
    for handler in (nothing, burn):
        app.job(max_attempts=1, timeout=30, name=handler.__name__)(handler)
    return app


if URL in os.environ:  # for the command
    app = application(os.environ[URL], int(os.environ[SLOTS]))


def measure(place: Place, what: str, records: int) -> tuple[float, float]:
    """Return the records a second, first of the case to compare with."""
    app = application(place.url)
    app.migrate()
    app.close()
    place.execute("DELETE FROM rowlock_job", "DELETE FROM rowlock_worker")
    if what == "slots":  # as many slots, in one process and in twelve
        return _rate(place, "nothing", records, 1, SLOT_COUNT), _rate(
            place, "nothing", records, MANY, SLOT_COUNT // MANY
        )
    if what == "cores":
        return _rate(place, "burn", records // 20, 1, 4), _rate(place, "burn", records // 20, 2, 4)
    engine = place.engine()
    with _running(place, 1, SLOT_COUNT), engine.execution_options(isolation_level="REPEATABLE READ").connect() as old:
        old.exec_driver_sql("SELECT count(*) FROM rowlock_meta")  # what it may see is kept from here on
        rates = [_drained(place, "nothing", records // 2) for _ in range(BATCHES)]
    engine.dispose()
    return rates[0], rates[-1]


def _rate(place: Place, job: str, records: int, processes: int, slots: int) -> float:
    with _running(place, processes, slots):
        return _drained(place, job, records)


@contextmanager
def _running(place: Place, processes: int, slots: int) -> Generator[None]:
    app = application(place.url)
    env = {**os.environ, URL: place.url, SLOTS: str(slots)}
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("w") as file:
            command = [sys.executable, "-m", "rowlock", "run", "bench.processes:app", f"--processes={processes}"]
            worker = subprocess.Popen(command, env=env, stderr=file)
        try:
            while len(app.workers.list()) < processes:
                if worker.poll() is not None:
                    raise SystemExit(f"the worker ended early:\n{log.read_text()}")
                time.sleep(0.05)
            yield
        finally:
            app.close()
            worker.send_signal(signal.SIGTERM)
            worker.wait()


def _drained(place: Place, job: str, records: int) -> float:
    """Enqueue to a queue that is paused, and return the records a second from its resumption on."""
    app, engine = application(place.url), place.engine()
    app.queues.pause("default")
    time.sleep(0.5)
    for n in range(0, records, 1_000):
        app.declared_jobs[job].enqueue_many(range(n, min(n + 1_000, records)))
    begun = time.monotonic()
    app.queues.resume("default")
    with engine.connect() as conn:
        while conn.exec_driver_sql("SELECT 1 FROM rowlock_job WHERE state IN ('pending', 'running') LIMIT 1").first():
            time.sleep(0.02)
    rate = records / (time.monotonic() - begun)
    engine.dispose()
    app.close()
    return rate
