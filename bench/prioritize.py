"""How long `prioritize` takes among 200,000 pending jobs while a worker runs, and whether each job then runs once.

`python -m bench.prioritize postgresql mariadb` first moves the oldest jobs back, which the worker is claiming at that
moment. Then it moves 20,000 others forward, and filters the dashboard's list for the oldest job of all. It exits with 1
if a job was lost, repeated or failed.
"""

from __future__ import annotations

import logging
import multiprocessing
import sys
import tempfile
import time
from contextlib import closing
from multiprocessing.synchronize import Event
from pathlib import Path

from starlette.testclient import TestClient

from bench.places import Place, place, settle_down
from rowlock import Access, App, Context, State

JOBS = 200_000
MOVED = 20_000
SLOTS = 100


def application(url: str, starts: Path) -> App:
    """Return the application. Each attempt appends its job's id to the file `starts`."""
    app = App(url, max_attempts=3, timeout=600, settings={"job": {"workers": SLOTS}})

    async def note_start(ctx: Context) -> None:
        with starts.open("a") as file:
            print(ctx.id, file=file)

    for name in ("flood", "other", "urgent", "rare"):
        app.job(name=name)(note_start)
    return app


def work(url: str, starts: Path, stop: Event) -> None:
    logging.basicConfig(level=logging.WARNING)
    with closing(application(url, starts)) as app, app.worker_thread():
        stop.wait()


def fill(app: App) -> list[int]:
    """Enqueue the flood, and then other jobs with the urgent ones spread among the newest. Return all ids."""
    names = ["flood"] * MOVED + ["other"] * (JOBS - 5 * MOVED) + ["other", "other", "other", "urgent"] * MOVED
    calls = [app.declared_jobs[name].prepare() for name in names]
    return [job.id for start in range(0, JOBS, 5_000) for job in app.enqueue_many(calls[start : start + 5_000])]


def time_filters(app: App, rare_id: int) -> None:
    """Print how long the first page of each filter takes, and whether it shows the rare job."""
    with TestClient(app.dashboard(authorize=lambda _request: Access("ann"))) as client:
        client.get("/jobs")  # compiles the templates
        for query in ("job=rare", "key=rare", "state=due&job=rare", "state=due&key=rare"):
            began = time.monotonic()
            is_shown = f'/jobs/{rare_id}"' in client.get(f"/jobs?{query}").text
            print(f"  {query}: {'shown' if is_shown else 'MISSING'} after {time.monotonic() - began:.2f} s")


def measure(here: Place, starts: Path) -> bool:
    """Print the times. Return whether each job has succeeded in its only attempt."""
    spawn = multiprocessing.get_context("spawn")
    stop = spawn.Event()
    worker = spawn.Process(target=work, args=(here.url, starts, stop))
    with closing(application(here.url, starts)) as app, here.engine().connect() as conn:
        app.migrate()
        rare_id = app.declared_jobs["rare"].using(key="rare", priority=300).enqueue().id
        ids = [rare_id, *fill(app)]
        settle_down(here)
        worker.start()
        try:
            while worker.is_alive() and not starts.exists():
                time.sleep(0.01)
            for name, priority in ("flood", 200), ("urgent", 0):
                began = time.monotonic()
                count = app.jobs.prioritize(job=name, to=priority).count
                print(f"{here.kind}: {count:,} jobs moved to {priority} in {time.monotonic() - began:.1f} s")
            time_filters(app, rare_id)
            while worker.is_alive() and any(
                app.jobs.counts(states=[state]) for state in (State.PENDING, State.RUNNING)
            ):
                time.sleep(2)
        finally:
            stop.set()
            worker.join()
        failed = conn.exec_driver_sql("SELECT count(*) FROM rowlock_job WHERE state <> 'succeeded' OR attempt <> 1")
        started = [int(id) for id in starts.read_text().split()]
        faults = {
            "lost": len({*ids} - {*started}),
            "repeated": len(started) - len({*started}),
            "failed": failed.scalar(),
        }
    print(f"{here.kind}: {len(started):,} starts, {faults}")
    return not any(faults.values())


def main() -> None:
    for kind in sys.argv[1:] or ("postgresql", "mariadb"):
        with place(kind) as here, tempfile.TemporaryDirectory() as folder:
            if not measure(here, Path(folder, "starts")):
                sys.exit(1)


if __name__ == "__main__":
    main()
