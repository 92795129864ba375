"""Whether retention keeps up with a worker at full speed, and how much a sweep delays a light load.

`python -m bench.retention [postgresql|sqlite|mariadb|mysql]` takes about a minute. Finished jobs stay for at least an
hour, so the sweep deletes old rows that were inserted for it. Sweeps last 4 s, to include the pauses between them.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import statistics
import sys
import time
from collections.abc import Generator
from contextlib import closing, contextmanager

import sqlalchemy as sa

from bench.places import Place, place, settle_down
from rowlock import App
from rowlock.features.retention import sweeper
from rowlock.store import schema

SECONDS = 8
SLOTS = 96
EXPIRED = 500_000
BACKLOG = 100_000
LIGHT_JOBS_PER_S = 40
JOB = schema.job.c


async def nothing(n: int) -> None: ...


def application(url: str) -> App:
    # Frequent polls keep the wait for the next poll from hiding the sweep's delay.
    app = App(url, settings={"job": {"workers": SLOTS, "sweep_ms": 4_000, "poll_ms": 10}})
    app.job(max_attempts=1, timeout=30, name="nothing")(nothing)
    return app


def main(kind: str = "postgresql") -> None:
    with place(kind) as here, closing(application(here.url)) as app:
        app.migrate()
        _insert_expired(here)
        with here.engine().connect() as conn:
            quiet = _light_load(here, app, conn, sweeps=False)
            sweeping = _light_load(here, app, conn, sweeps=True)
            for name, index in (("median", 49), ("p95", 94)):
                print(
                    f"light load, enqueue to end, {name}: {quiet[index]:.1f} ms, {sweeping[index]:.1f} ms in a sweep,"
                    f" ratio {sweeping[index] / quiet[index]:.2f}"
                )
            finished, swept = _full_speed(here, app, conn)
            print(f"full speed: {finished:,.0f} jobs/s, {swept:,.0f} rows/s swept, ratio {swept / finished:.2f}")


def _insert_expired(here: Place) -> None:
    digits = " UNION ALL ".join(f"SELECT {n} AS n" for n in range(10))
    thousand = f"({digits}) a, ({digits}) b, ({digits}) c"
    times = (f"'2020-01-01 {n // 60:02}:{n % 60:02}:00.000000'" for n in range(EXPIRED // 1_000))
    insert = (
        "INSERT INTO rowlock_job (job, fingerprint, payload, state, max_attempts, timeout_ms, run_at, created_at,"
        " finished_at) SELECT 'old', 'f', '{}', 'succeeded', 1, 1000"
    )
    here.execute(*(f"{insert}, {at}, {at}, {at} FROM {thousand}" for at in times))
    settle_down(here)


def _light_load(here: Place, app: App, conn: sa.Connection, *, sweeps: bool) -> list[float]:
    """Return the percentiles of the milliseconds from a job's enqueue to its end."""
    enqueued_at: dict[int, float] = {}
    with _worker(here, app, sweeps=sweeps):
        for n in range(SECONDS * LIGHT_JOBS_PER_S):
            now = time.time()  # the job's `created_at` lacks the wait for SQLite's write lock
            enqueued_at[app.declared_jobs["nothing"].enqueue(n).id] = now
            time.sleep(1 / LIGHT_JOBS_PER_S)
    rows = conn.execute(sa.select(JOB.id, JOB.finished_at).where(JOB.id.in_(enqueued_at), JOB.state == "succeeded"))
    return statistics.quantiles([1000 * (ended.timestamp() - enqueued_at[id]) for id, ended in rows], n=100)


def _full_speed(here: Place, app: App, conn: sa.Connection) -> tuple[float, float]:
    """Return the jobs that a worker finishes in a second, and the rows that it sweeps meanwhile."""

    def left() -> list[int]:
        count = sa.select(sa.func.count()).select_from(schema.job)
        return [conn.execute(count.where(each)).scalar_one() for each in (JOB.state == "pending", JOB.job == "old")]

    app.declared_jobs["nothing"].enqueue_many(range(BACKLOG))
    with _worker(here, app, sweeps=True):
        began_at = time.monotonic()
        before = left()
        time.sleep(SECONDS)
        took_s = time.monotonic() - began_at
        after = left()
    if not all(after):
        raise SystemExit("The rows ran out on this machine. Raise BACKLOG and EXPIRED.")
    return (before[0] - after[0]) / took_s, (before[1] - after[1]) / took_s


@contextmanager
def _worker(here: Place, app: App, *, sweeps: bool) -> Generator[None]:
    here.execute("DELETE FROM rowlock_sweep", "DELETE FROM rowlock_worker")  # the previous worker was killed
    process = multiprocessing.get_context("spawn").Process(target=_work, args=(here.url, sweeps))
    process.start()
    try:
        while not app.workers.list():
            if not process.is_alive():
                raise SystemExit("The worker ended early.")
            time.sleep(0.05)
        time.sleep(0.5)
        yield
    finally:
        process.kill()
        process.join()


def _work(url: str, sweeps: bool) -> None:
    async def serve() -> None:
        async with application(url).worker():
            await asyncio.Event().wait()

    sweeper.FIRST_PAUSE_S = 0.01 if sweeps else 3_600
    asyncio.run(serve())


if __name__ == "__main__":
    main(*sys.argv[1:])
