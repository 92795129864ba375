"""What one worker costs, and how soon it starts a job, when it serves many idle tenant schemas.

`python -m bench.idle_tenants URL` measures in a database of your own, such as one on Citus. It keeps the schemas.
"""

import argparse
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import psutil
from sqlalchemy.engine import make_url

from bench.places import Place
from rowlock import App
from rowlock.errors import NotMigrated
from rowlock.store import migrations

IDLE_S = 20
JOBS = 10
DELAY_S = 2
BOUND_S = 300
_URL, _SCHEMAS, _STARTS = "BENCH_URL", "BENCH_SCHEMAS", "BENCH_STARTS"


def _program(url: str, names: Sequence[str]) -> tuple[App, Any]:
    app = App(url, settings={"database": {"default": {"schemas": list(names)}}, "job": {"workers": 8}})

    @app.job(name="note", max_attempts=3, timeout=30)
    def note(due: float, delay: int) -> None:
        with Path(os.environ[_STARTS]).open("a") as file:
            file.write(f"{delay} {time.time() - due}\n")

    return app, note


if _URL in os.environ:  # in the worker's process
    app, _ = _program(os.environ[_URL], os.environ[_SCHEMAS].split(","))


def create(here: Place, schemas: int) -> list[str]:
    """Create the schemas that are missing, and return all names. 1,000 take minutes and a gigabyte."""
    prefix = "" if here.kind == "postgresql" else f"{make_url(here.url).database}_"  # on MySQL, they are global
    names = [f"{prefix}t{n}" for n in range(schemas)]
    with closing(_program(here.url, names)[0]) as app:
        for db in app.databases.values():
            try:
                db.run(migrations.verify)
            except NotMigrated:
                db.run(migrations.migrate)
    return names


@contextmanager
def created(here: Place, schemas: int) -> Generator[list[str]]:
    """Create the schemas, and drop them afterwards if they aren't part of the database."""
    names = create(here, schemas)
    try:
        yield names
    finally:
        if here.kind != "postgresql":
            here.execute(*(f"DROP SCHEMA {name}" for name in names))


def measure(here: Place, names: Sequence[str], idle_s: float = IDLE_S) -> dict[str, float]:
    """Run `rowlock run`, and return its figures.

    "idle" is its share of a core for `idle_s`, beginning that long after it is ready. Then `JOBS` jobs are enqueued in
    random schemas, and as many with a delay. The figures "late_s" and "delayed_late_s" are medians.
    """
    with tempfile.TemporaryDirectory() as folder:
        starts, log = Path(folder, "starts"), Path(folder, "log")
        starts.touch()
        command = [sys.executable, "-m", "rowlock", "run", "bench.idle_tenants:app"]
        env = os.environ | {_URL: here.url, _SCHEMAS: ",".join(names), _STARTS: str(starts)}
        began, (client, note) = time.monotonic(), _program(here.url, names)
        with (
            closing(client),
            log.open("w") as out,
            subprocess.Popen(command, cwd=Path(__file__).parents[1], env=env, stdout=out, stderr=out) as worker,
        ):

            def wait_until(is_done: Callable[[], bool]) -> None:
                end = time.monotonic() + BOUND_S
                while not is_done():
                    assert worker.poll() is None, log.read_text()
                    assert time.monotonic() < end, log.read_text()
                    time.sleep(0.1)

            try:
                wait_until(lambda: "ready" in log.read_text())
                found, process = {"ready_s": time.monotonic() - began}, psutil.Process(worker.pid)
                time.sleep(idle_s)
                used = sum(process.cpu_times()[:2])
                time.sleep(idle_s)
                found |= {
                    "idle": (sum(process.cpu_times()[:2]) - used) / idle_s,
                    "mib": process.memory_info().rss / 2**20,
                }
                chosen = random.sample(names, min(2 * JOBS, len(names)))
                for n, name in enumerate(chosen):
                    delay = DELAY_S * (n % 2)
                    note.using(schema=name, delay=delay).enqueue(time.time() + delay, delay)
                wait_until(lambda: starts.read_text().count("\n") == len(chosen))
                began = time.monotonic()
                worker.terminate()
                worker.wait(BOUND_S)
                found["stop_s"] = time.monotonic() - began
            finally:
                worker.kill()
        rows = [line.split() for line in starts.read_text().splitlines()]
    for name, delay in {"late_s": 0, "delayed_late_s": DELAY_S}.items():
        late = [float(seconds) for its_delay, seconds in rows if int(its_delay) == delay]
        found |= {name: statistics.median(late), f"max_{name}": max(late)}
    return found


def describe(found: dict[str, float], schemas: int) -> str:
    """Return the figures in one line."""
    return (
        "{schemas:,} schemas: ready {ready_s:.1f} s   idle {idle:.1%} of a core, {mib:.0f} MiB   a job starts after "
        "{late_s:.2f} s (max {max_late_s:.2f})   with a delay {delayed_late_s:.2f} s late "
        "(max {max_delayed_late_s:.2f})   stop {stop_s:.1f} s"
    ).format(schemas=schemas, **found)


def main() -> None:
    """Measure once, and print the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--schemas", type=int, default=200)
    options = parser.parse_args()
    here = Place(make_url(options.url).get_backend_name(), options.url)
    print(describe(measure(here, create(here, options.schemas)), options.schemas))


if __name__ == "__main__":
    main()
