"""Schedules that are stored at runtime. An item is a schedule."""

import time
from datetime import timedelta

from bench.features.harness import Run, keys, row
from rowlock import Every


@row(20)
def put(run: Run) -> None:
    job = run.job()
    for size in run.sizes:
        with run.measure(size):
            for name in keys(size):
                run.app.schedules.put(name, job.prepare(0), "@yearly")


@row(15)
def due_together(run: Run) -> None:
    """All fall due at one instant, and their jobs run."""
    job = run.job()
    run.start_worker()
    put_s = 0.0
    for size in run.sizes:
        due_at = round(time.time() + 1 + 15 * put_s)  # the puts take ten times as long as the last ones
        # An interval that divides the Unix time has a run at that instant. The next one is weeks later.
        interval = Every(timedelta(milliseconds=2 * due_at))
        began = time.monotonic()
        for name in keys(size):
            run.app.schedules.put(name, job.prepare(0), interval)
        put_s = time.monotonic() - began
        time.sleep(max(0, due_at - time.time() - 0.2))
        with run.measure(size, finishes=size):
            pass
