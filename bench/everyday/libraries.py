"""The same program, written for Rowlock and for each of its peers."""

import os
import random
import struct
import time
from collections.abc import Callable
from typing import Any, NamedTuple

EVENT = struct.Struct("ddd")
"""Each job appends to a file when it was enqueued, started and ended, in seconds since the epoch."""
MODULE = "bench.everyday.worker"
CELERY_WORKER = f"celery -A {MODULE}:app worker -c {{slots}} --without-mingle --without-gossip"
COMMANDS = {
    "rowlock": f"rowlock run {MODULE}:app",
    "celery": CELERY_WORKER,
    "celery-on-rowlock": CELERY_WORKER,
    "dramatiq": f"dramatiq {MODULE}:app -p 1 -t {{slots}}",
    "procrastinate": f"procrastinate --app {MODULE}.app worker -c {{slots}}",
}
PEERS = {"celery": "redis", "dramatiq": "redis", "procrastinate": "postgresql"}
POOL = "BENCH_CELERY_POOL"
"""The environment variable that names Celery's `worker_pool`, for the enqueuing process and the worker."""
Function = Callable[[float], None]


class Program(NamedTuple):
    """`enqueuers` has one function for each declared job. `setup` creates the tables."""

    app: Any
    enqueuers: list[Callable[..., object]]
    close: Callable[[], object]
    setup: Callable[[], object] = lambda: None


def functions(count: int, work_ms: int = 0, events_fd: int = -1) -> list[Function]:
    """Return functions with different names that sleep for `work_ms` on average."""

    def function(name: str) -> Function:
        def work(sent: float) -> None:
            started = time.time()
            if work_ms:
                time.sleep(random.uniform(0, 2 * work_ms) / 1000)
            os.write(events_fd, EVENT.pack(sent, started, time.time()))

        work.__name__ = work.__qualname__ = name
        return work

    return [function(f"job{number}") for number in range(count)]


def _rowlock(url: str, slots: int, jobs: list[Function]) -> Program:
    from rowlock import App

    app = App(url, settings={"runtime": {"mode": "worker"}, "job": {"workers": slots}})
    enqueuers = [app.job(max_attempts=5, timeout=30, name=job.__name__)(job).enqueue for job in jobs]
    return Program(app, enqueuers, app.close, app.migrate)


def _celery(url: str | None, slots: int, jobs: list[Function]) -> Program:
    from celery import Celery

    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]  # CELERY_BROKER_URL would win over `broker`, and lead to a real server
    app = Celery("bench", broker=url)
    app.set_default()  # in place of the attached application of an earlier run
    app.conf.update(worker_pool=os.environ.get(POOL, "prefork"), worker_concurrency=slots)
    # With `acks_late` a job survives its worker, as in the other libraries.
    return Program(
        app,
        [app.task(job, name=job.__name__, acks_late=True, shared=False, lazy=False).delay for job in jobs],
        app.close,
    )


def _celery_on_rowlock(url: str, slots: int, jobs: list[Function]) -> Program:
    from rowlock import App
    from rowlock.celery import attach

    app, program = App(url, settings={"runtime": {"mode": "worker"}}), _celery(None, slots, jobs)
    attach(program.app, app)
    return Program(program.app, program.enqueuers, app.close, app.migrate)


def _dramatiq(url: str, _slots: int, jobs: list[Function]) -> Program:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(url=url)
    dramatiq.set_broker(broker)
    return Program(broker, [dramatiq.actor(job).send for job in jobs], broker.close)


def _procrastinate(url: str, _slots: int, jobs: list[Function]) -> Program:
    from procrastinate import App, PsycopgConnector

    app = App(connector=PsycopgConnector(conninfo=url))
    tasks = [app.task(name=job.__name__)(job) for job in jobs]
    enqueuers = [lambda sent, task=task: task.defer(sent=sent) for task in tasks]

    def setup() -> None:
        app.open()
        app.schema_manager.apply_schema()

    return Program(app, enqueuers, app.close, setup)


PROGRAMS = {
    "rowlock": _rowlock,
    "celery": _celery,
    "celery-on-rowlock": _celery_on_rowlock,
    "dramatiq": _dramatiq,
    "procrastinate": _procrastinate,
}
