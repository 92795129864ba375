"""What transactional, locked and ordered jobs cost, beside plain ones. All are empty, and no two share a lock.

Then the same backlogs run beside a crowd of ordered jobs, which all wait for one that isn't due.

`python -m bench.job_kinds URL` is the worker. It answers each line of input with its CPU time.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import sqlalchemy as sa

from bench.drain import LIMIT_S
from bench.places import Place
from rowlock import App

SLOTS = 16
PER_SECOND = 2
KINDS = ("plain", "transactional", "locked", "ordered")
_UNSETTLED = "SELECT id FROM rowlock_job WHERE id >= {} AND finished_at IS NULL ORDER BY id DESC LIMIT 1"
_UNPARKED = "SELECT id FROM rowlock_job WHERE id = {} AND wait_key = 'limited'"


class _Backlog(NamedTuple):
    rate: float
    cpu_us: float
    enqueue_us: float


def _nothing(n: int) -> None: ...


def application(url: str) -> App:
    """Return an application with one job of each of the `KINDS`."""
    app = App(url, max_attempts=1, timeout=30, settings={"job": {"workers": SLOTS}})
    app.job(name="plain")(_nothing)
    app.job(name="transactional", transactional=True)(_nothing)
    app.job(name="locked", lock="customer:{n}")(_nothing)
    app.job(name="ordered", lock="customer:{n}", ordered=True)(_nothing)
    return app


def measure(here: Place, jobs: int, rounds: int, crowd: int) -> dict[str, dict[str, float]]:
    """Return each kind's `rate` and `cpu_us` under a backlog, and its `light_cpu_us` at two jobs a second.

    The CPU times are the worker's, for one job. An idle worker's use is subtracted from the last.
    `enqueue_us` is a job's share of the time of `enqueue_many`. `crowded_rate` is the rate beside `crowd` waiting jobs,
    and `park_s` the time that the worker took to park those.
    """
    with ExitStack() as stack:
        app, engine = stack.enter_context(closing(application(here.url))), here.engine()
        stack.callback(engine.dispose)
        app.migrate()
        conn = stack.enter_context(engine.connect())
        command, pipe = [sys.executable, "-m", "bench.job_kinds", here.url], subprocess.PIPE
        worker: Any = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0))
        stack.callback(worker.kill)

        def cpu_us() -> float:
            worker.stdin.write(b"\n")
            return 1e6 * float(worker.stdout.readline())

        def wait_while(query: str) -> None:
            deadline = time.monotonic() + LIMIT_S
            while conn.execute(sa.text(query)).all():
                if worker.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit("The worker didn't finish its jobs.")
                time.sleep(0.02)

        def backlog(kind: str, count: int) -> _Backlog:
            if here.kind == "sqlite" and kind == "transactional":  # they run one at a time, with pauses
                count = max(1, count // 10)
            enqueued_at = time.monotonic()
            first, *_ = app.declared_jobs[kind].enqueue_many(range(count))
            began, used = time.monotonic(), cpu_us()
            wait_while(_UNSETTLED.format(first.id))
            rate = count / (time.monotonic() - began)
            return _Backlog(rate, (cpu_us() - used) / count, 1e6 * (began - enqueued_at) / count)

        def park_crowd() -> float:
            ordered = app.declared_jobs["ordered"].using(lock="crowd")
            ordered.using(delay="1d").enqueue(0)
            *_, last = ordered.enqueue_many(range(crowd))
            began = time.monotonic()
            wait_while(_UNPARKED.format(last.id))
            return time.monotonic() - began

        def light(kind: str | None) -> float:
            used, count = cpu_us(), max(1, jobs // 250)
            for number in range(count):
                if kind is not None:
                    app.declared_jobs[kind].enqueue(number)
                time.sleep(1 / PER_SECOND)
            return (cpu_us() - used) / count

        for kind in KINDS:  # opens the connections and starts the threads
            backlog(kind, 4 * SLOTS)
        runs = [{kind: backlog(kind, jobs // 3) for kind in KINDS} for _ in range(rounds)]
        light(None)  # until the polls are as slow as an idle worker's
        idle_us = light(None)
        light_us = {kind: light(kind) - idle_us for kind in KINDS}
        park_s = park_crowd()
        crowded = [{kind: backlog(kind, jobs // 3) for kind in KINDS} for _ in range(rounds)]
        return {
            kind: {
                "rate": statistics.median(run[kind].rate for run in runs),
                "cpu_us": statistics.median(run[kind].cpu_us for run in runs),
                "enqueue_us": statistics.median(run[kind].enqueue_us for run in runs),
                "light_cpu_us": light_us[kind],
                "crowded_rate": statistics.median(run[kind].rate for run in crowded),
                "park_s": park_s,
            }
            for kind in KINDS
        }


async def _work(url: str) -> None:
    async with application(url).worker():
        while await asyncio.to_thread(sys.stdin.readline):
            print(time.process_time(), flush=True)


if __name__ == "__main__":
    asyncio.run(_work(sys.argv[1]))
