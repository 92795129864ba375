"""A worker with nothing to do. An item is a second, and the size is the number of the things in the row's name."""

import time
from collections.abc import Callable

from sqlalchemy import create_engine

from bench.features.harness import Run, finish, keys, row
from bench.features.stored import add_waiting_jobs
from rowlock import App

IDLE_S = 1
SLOW_DOWN_S = 1
"""The time for the polls to slow down after the last job."""


@row(10)
def queues(run: Run) -> None:
    def declare(app: App, size: int) -> None:
        for n in range(size):
            app.job(name=f"job{n}", queue=f"queue{n}")(finish)

    _idle(run, declare)


@row(20)
def declared_jobs(run: Run) -> None:
    def declare(app: App, size: int) -> None:
        for n in range(size):
            app.job(name=f"job{n}")(finish)

    _idle(run, declare)


@row(30)
def schedules(run: Run) -> None:
    def put(app: App, size: int) -> None:
        with create_engine(run.here.engine().url).begin() as conn:
            for name in keys(size):
                app.schedules.put(name, app.declared_jobs["finish"].prepare(0), "@yearly", connection=conn)

    _idle(run, put)


@row(1_000)
def waiting_workflows(run: Run) -> None:
    _idle(run, lambda _app, size: add_waiting_jobs(run, size))


def _idle(run: Run, prepare: Callable[[App, int], None]) -> None:
    """Each size gets a new worker, so nothing needs a warm-up."""
    run.app.migrate()
    for size in run.sizes[1:]:
        app = run.new_app()
        app.job(name="finish")(finish)
        prepare(app, size)
        with app.worker_thread():
            started = app.enqueue_many([job.prepare(0) for job in app.declared_jobs.values()])
            run.wait(len(started))  # so every queue has finished its start
            time.sleep(SLOW_DOWN_S)
            with run.measure(IDLE_S):
                time.sleep(IDLE_S)
