"""Calls that read or change stored jobs. The size is the number of those jobs."""

from collections.abc import Callable

from sqlalchemy import create_engine

from bench.features.harness import Run, keys, row
from bench.features.stored import add_jobs
from rowlock.testing import TestApp

CALLS = 20


@row(1_000)
def list_by_key(run: Run) -> None:
    """An item is a call, as in the next rows."""
    _for_some_keys(run, "succeeded", lambda key: run.app.jobs.list(key=key))


@row(1_000)
def get_by_key(run: Run) -> None:
    _for_some_keys(run, "succeeded", lambda key: run.app.jobs.get(job="finish", key=key))


@row(1_000)
def cancel_by_key(run: Run) -> None:
    _for_some_keys(run, "due", lambda key: run.app.jobs.cancel(job="finish", key=key))


@row(1_000)
def replay_by_key(run: Run) -> None:
    _for_some_keys(run, "dead", lambda key: run.app.jobs.replay(job="finish", key=key))


@row(1_000)
def status(run: Run) -> None:
    _for_some_keys(run, "due", lambda _key: run.app.status(), calls=3)


@row(300)
def cancel_all(run: Run) -> None:
    """An item is a job, as in the next rows."""
    _for_all(run, "due", lambda: run.app.jobs.cancel(job="finish").count)


@row(300)
def replay_all(run: Run) -> None:
    _for_all(run, "dead", lambda: run.app.jobs.replay(job="finish").count)


@row(300)
def prioritize_all(run: Run) -> None:
    _for_all(run, "due", lambda: run.app.jobs.prioritize(job="finish", to=1).count)


@row(300)
def retention(run: Run) -> None:
    """The test kit sweeps, because a worker's first sweep begins after a minute."""
    job = run.job()
    kit = run.enter_context(TestApp(run.app, engine=create_engine(run.here.engine().url)))
    for size in run.sizes:
        add_jobs(run, job, size, "succeeded")
        kit.advance(days=30)
        with run.measure(size):
            assert kit.sweep().swept >= size


def _for_some_keys(run: Run, state: str, call: Callable[[str], object], calls: int = CALLS) -> None:
    job = run.job()
    for size in run.sizes:
        add_jobs(run, job, size, state)
        chosen = keys(size)[:calls]
        with run.measure(len(chosen)):
            for key in chosen:
                assert call(key) is not None


def _for_all(run: Run, state: str, change: Callable[[], int]) -> None:
    job = run.job()
    for size in run.sizes:
        add_jobs(run, job, size, state)
        with run.measure(size):
            assert change() == size
        run.here.execute("DELETE FROM rowlock_job")
