"""Celery's tasks on `celery worker`, with four processes and no result backend."""

import subprocess
import sys
import time
from collections.abc import Callable
from types import ModuleType

from bench.features.harness import TIMEOUT_S, Run, row
from rowlock import State
lazy from bench.features.programs import celery_tasks


@row(20)
def delay(run: Run) -> None:
    task = _start_worker(run).nothing
    _repeat(run, task.delay, runs=1)


@row(5)
def chain(run: Run) -> None:
    """An item is a chain of three tasks."""
    task = _start_worker(run).nothing

    def send() -> None:
        (task.s() | task.s() | task.s()).delay()

    _repeat(run, send, runs=3)


@row(5)
def retry(run: Run) -> None:
    """Each task runs twice."""
    task = _start_worker(run).retry_once
    _repeat(run, task.delay, runs=2)


@row(10)
def revoke(run: Run) -> None:
    """One call revokes all tasks. This includes the jobs with which the worker announces that."""
    program = _start_worker(run)
    for size in run.sizes:
        ids = [program.nothing.apply_async(countdown=3_600).id for _ in range(size)]
        deadline = time.monotonic() + TIMEOUT_S
        with run.measure(size):
            program.celery.control.revoke(ids)
            while program.app.jobs.counts(states=[State.PENDING, State.RUNNING]):
                assert time.monotonic() < deadline, "The worker didn't announce the revoked tasks."
                time.sleep(0.2)


def _start_worker(run: Run) -> ModuleType:
    """Start a worker, wait until it runs tasks, and return the program."""
    celery_tasks.app.migrate()
    command = [sys.executable, "-m", "celery", "-A", f"{celery_tasks.__name__}:celery", "worker", "--concurrency=4"]
    worker = run.enter_context(subprocess.Popen(command))
    run.callback(worker.terminate)
    for _ in range(20):
        celery_tasks.nothing.delay()
    run.wait(20)
    return celery_tasks


def _repeat(run: Run, send: Callable[[], object], *, runs: int) -> None:
    for size in run.sizes:
        with run.measure(size, finishes=runs * size):
            for _ in range(size):
                send()
