"""Processes for a program with heavy imports: Rowlock's with and without `--preload`, and Celery's prefork.

The program imports pandas and scikit-learn if they are installed, and else Django, Flask and SQLAlchemy's ORM. It also
holds a million strings. Each worker has four slots.
"""

import importlib.util
import os
import re
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path

from bench.everyday.libraries import EVENT
from bench.everyday.scenarios import TIMEOUT_S, Worker
from bench.places import place
from rowlock import App
from rowlock.worker.handler_processes.guard import kill_tree

SLOTS = 4
PROGRAM = "heavy_program"
COMMANDS = {
    "preload": f"rowlock run {PROGRAM}:app --preload",
    "no-preload": f"rowlock run {PROGRAM}:app",
    "celery": f"celery -A {PROGRAM}:app worker -c {SLOTS} --without-mingle --without-gossip --loglevel INFO",
}
SCIENCE = ("pandas", "sklearn.ensemble")
WEB = ("django.contrib.admin", "django.test", "flask", "sqlalchemy.orm")
IMPORTS = SCIENCE if all(importlib.util.find_spec(name.partition(".")[0]) for name in SCIENCE) else WEB
SOURCE = """
import time
from bench.everyday.libraries import EVENT, PROGRAMS

if __name__ != "enqueuer":
    import {imports}
    words = [f"word {{number}}" for number in range(1_000_000)]

def work(sent: float) -> None:
    with open({events!r}, "ab") as file:
        file.write(EVENT.pack(sent, time.time(), 0))
    time.sleep(300)

if {contender!r} == "celery":
    app, [enqueue], *_ = PROGRAMS["celery"]({url!r}, {slots}, [work])
else:
    app = PROGRAMS["rowlock"]({url!r}, {slots}, []).app
    enqueue = app.job(name="work", max_attempts=1, timeout=600, executor="process")(work).enqueue
"""
"""The program. It is text, so that Celery's worker doesn't import Rowlock with this module."""


def measure(contender: str, database: str) -> dict[str, float]:
    """Return `first_job_ms` and `mib`, the PSS of all of the worker's processes while four jobs run.

    A job's time begins at its claim, so that it has no wait for a poll. Celery has no claim, so its time begins at the
    send. It forks when the worker starts.
    """
    with place(database, "_preload") as here, tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        file = folder / f"{PROGRAM}.py"
        file.write_text(
            SOURCE.format(
                imports=", ".join(IMPORTS),
                contender=contender,
                url=here.url,
                slots=SLOTS,
                events=str(folder / "events"),
            )
        )
        program = runpy.run_path(str(file), run_name="enqueuer")
        app = program["app"]
        enqueue = program["enqueue"]
        if isinstance(app, App):
            app.migrate()
        path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
        with closing(app), ready_worker(COMMANDS[contender], folder, os.environ | {"PYTHONPATH": path}) as worker:
            time.sleep(1)  # the worker's services begin with their first run
            enqueue(time.time())
            worker.wait_for(1)
            began, started, _ = EVENT.unpack(worker.events.read_bytes())
            if isinstance(app, App):
                [job] = app.jobs.list().items
                began = app.jobs.get(job.id).claimed_at.timestamp()
            for _ in range(SLOTS - 1):
                enqueue(time.time())
            worker.wait_for(SLOTS)
            return {"first_job_ms": 1000 * (started - began), "mib": worker.proportional_mib()}


@contextmanager
def ready_worker(command: str, folder: Path, env: dict[str, str]) -> Generator[Worker]:
    """Start `python -m COMMAND`, and wait until it logs that it is ready. Kill its processes afterwards."""
    events = folder / "events"
    events.touch()
    log = folder / "log"
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            env=env,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        deadline = time.monotonic() + TIMEOUT_S
        while not re.search(r"\bready[:.]", log.read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"the worker didn't start:\n{log.read_text()[-2000:]}")
            time.sleep(0.02)
        yield Worker(process, events, log)
    finally:
        kill_tree(process.pid)
        process.wait()
