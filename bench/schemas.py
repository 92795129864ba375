"""How fast a worker drains one schema alone, and beside idle ones: `python -m bench.schemas`."""

import argparse
import statistics
import time
from contextlib import closing
from typing import Any, NamedTuple

from bench.places import Place, place, settle_down
from rowlock import App

CONNECTIONS = """
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""
WARM_UP_S = 4


class Run(NamedTuple):
    """Jobs a second, the process's CPU microseconds a job, and the most connections that were seen."""

    rate: float
    cpu_us: float
    connections: int


def measure(here: Place, database: dict[str, Any], jobs: int, slots: int) -> Run:
    """Drain the schema "busy" with these settings. The clock starts after the worker's startup."""
    app = App(here.url, settings={"database": {"default": database}, "job": {"workers": slots}})
    started: list[float] = []

    @app.job(name="noop", max_attempts=1, timeout=30)
    async def noop() -> None:
        started.append(time.perf_counter())

    engine, seen = here.engine(), list[int]()
    with closing(app), app.in_schema("busy"), engine.connect() as conn:
        conn.exec_driver_sql("TRUNCATE busy.rowlock_job")
        app.queues.pause("default")
        noop.enqueue_many([None] * jobs)
        settle_down(here)
        with app.worker_thread():
            while not all(loop["beat"] for loop in app.health()["loops"].values()):
                time.sleep(0.5)
            time.sleep(WARM_UP_S)
            app.queues.resume("default")
            app.close()  # count only the worker's connections
            cpu = time.process_time()
            while len(started) < jobs:
                time.sleep(0.1)
                seen.append(conn.exec_driver_sql(CONNECTIONS).scalar_one())
            cpu = time.process_time() - cpu
    engine.dispose()
    return Run(jobs / (started[-1] - started[0]), cpu / jobs * 1e6, max(seen))


def main() -> None:
    """Measure both in turn on PostgreSQL, and print the ratio of the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"idle": 50, "jobs": 60_000, "slots": 16, "rounds": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    cases = {"alone": {"schema": "busy"}, "beside": {"schemas": ["busy", *(f"idle{n}" for n in range(options.idle))]}}
    rates: dict[str, list[float]] = {name: [] for name in cases}
    with place("postgresql") as here:
        with closing(App(here.url, settings={"database": {"default": cases["beside"]}})) as app:
            app.migrate()
        for name, database in [*cases.items()] * options.rounds:
            run = measure(here, database, options.jobs, options.slots)
            rates[name].append(run.rate)
            print(f"{name:7}{run.rate:8,.0f} jobs/s{run.cpu_us:6.0f} µs CPU a job{run.connections:4} connections")
    print(f"ratio {statistics.median(rates['beside']) / statistics.median(rates['alone']):.2f}")


if __name__ == "__main__":
    main()
