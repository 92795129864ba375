"""Backlogs of empty jobs with a lock or a limit."""

import time

from bench.features import floor
from bench.features.harness import Run, row


@row(50, floor=floor.Locked)
def many_locks(run: Run) -> None:
    run.backlog(run.job(lock="customer:{n}"))


@row(15, floor=floor.Locked)
def busy_lock(run: Run) -> None:
    run.backlog(run.job(lock="one"))


@row(50)
def ordered_many_locks(run: Run) -> None:
    run.backlog(run.job(lock="customer:{n}", ordered=True))


@row(15)
def ordered_busy_lock(run: Run) -> None:
    run.backlog(run.job(lock="one", ordered=True))


@row(500)
def beside_a_crowd(run: Run) -> None:
    """An item is one of 50 ordered jobs with their own locks. The size is the jobs that wait for another lock."""
    job = run.job(lock="customer:{n}", ordered=True)
    job.using(lock="crowd", delay="1d").enqueue(0)
    run.start_worker()
    for size in run.sizes:
        job.using(lock="crowd").enqueue_many(range(size))
        job.enqueue(0)  # it starts when the worker has passed the crowd
        run.wait(1)
        time.sleep(0.2)
        with run.measure(50, finishes=50):
            job.enqueue_many(range(50))


@row(20)
def concurrency_limit(run: Run) -> None:
    run.app.limit("partner", concurrency=2)
    run.backlog(run.job(limit="partner"))


@row(50)
def limit_per_key(run: Run) -> None:
    run.app.limit("partner", concurrency=1, per="{n}")
    run.backlog(run.job(limit="partner"))


@row(50)
def rate_limit(run: Run) -> None:
    """The jobs stay below the rate."""
    run.app.limit("partner", rate=10_000, every="1s")
    run.backlog(run.job(limit="partner"))
