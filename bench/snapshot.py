"""What a transaction that stays open does to a queue. `rowlock run bench.snapshot:app` runs the jobs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path

from bench.places import Place
from rowlock import App

URL = "BENCH_URL"
SLOTS = 96
BATCHES = 6


async def nothing(n: int) -> None: ...


def application(url: str) -> App:
    app = App(url, settings={"job": {"workers": SLOTS}, "runtime": {"mode": "worker"}})
    app.job(max_attempts=1, timeout=30, name="nothing")(nothing)
    return app


if URL in os.environ:  # for the command
    app = application(os.environ[URL])


def measure(place: Place, records: int) -> tuple[float, float]:
    """Return the records a second of the first and the last batch, each of `records`."""
    with closing(application(place.url)) as app:
        app.migrate()
    engine = place.engine()
    with _running(place), engine.execution_options(isolation_level="REPEATABLE READ").connect() as old:
        old.exec_driver_sql("SELECT count(*) FROM rowlock_meta")  # the server keeps what this transaction may see
        rates = [_drained(place, records) for _ in range(BATCHES)]
    engine.dispose()
    return rates[0], rates[-1]


@contextmanager
def _running(place: Place) -> Generator[None]:
    app = application(place.url)
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("w") as file:
            command = [sys.executable, "-m", "rowlock", "run", "bench.snapshot:app"]
            worker = subprocess.Popen(command, env={**os.environ, URL: place.url}, stderr=file)
        try:
            while not app.workers.list():
                if worker.poll() is not None:
                    raise SystemExit(f"the worker ended early:\n{log.read_text()}")
                time.sleep(0.05)
            yield
        finally:
            app.close()
            worker.send_signal(signal.SIGTERM)
            worker.wait()


def _drained(place: Place, records: int) -> float:
    """Enqueue to a queue that is paused, and return the records a second from its resumption on."""
    app, engine = application(place.url), place.engine()
    app.queues.pause("default")
    time.sleep(0.5)
    for n in range(0, records, 1_000):
        app.declared_jobs["nothing"].enqueue_many(range(n, min(n + 1_000, records)))
    begun = time.monotonic()
    app.queues.resume("default")
    with engine.connect() as conn:
        while conn.exec_driver_sql("SELECT 1 FROM rowlock_job WHERE state IN ('pending', 'running') LIMIT 1").first():
            time.sleep(0.02)
    rate = records / (time.monotonic() - begun)
    engine.dispose()
    app.close()
    return rate
