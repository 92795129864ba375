"""Enqueues, without a worker."""

import asyncio

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from bench.features.harness import Run, keys, row


@row(100)
def single(run: Run) -> None:
    job = run.job()
    for size in run.sizes:
        with run.measure(size):
            for n in range(size):
                job.enqueue(n)


@row(50)
def single_async(run: Run) -> None:
    job = run.job()

    async def enqueue() -> None:
        for size in run.sizes:
            with run.measure(size):
                for n in range(size):
                    await job.aenqueue(n)
        await run.app.aclose()

    asyncio.run(enqueue())


@row(50)
def in_session(run: Run) -> None:
    """All in one transaction of the caller."""
    job, engine = run.job(), create_engine(run.here.engine().url)
    for size in run.sizes:
        with run.measure(size), Session(engine) as session, session.begin():
            for n in range(size):
                job.using(session).enqueue(n)


@row(1_000)
def many(run: Run) -> None:
    job = run.job()
    for size in run.sizes:
        with run.measure(size):
            job.enqueue_many(range(size))


@row(1_000)
def many_keyed(run: Run) -> None:
    """The keys are unsorted."""
    job = run.job()
    for size in run.sizes:
        unsorted = keys(size)
        with run.measure(size):
            run.app.enqueue_many([job.using(key=key).prepare(0) for key in unsorted])


@row(30)
def keyed(run: Run) -> None:
    _each_key(run, is_waiting=False)


@row(30)
def duplicate(run: Run) -> None:
    _each_key(run, is_waiting=True)


@row(20)
def debounce_new(run: Run) -> None:
    _each_key(run, is_waiting=False, debounce="1h")


@row(20)
def debounce_waiting(run: Run) -> None:
    _each_key(run, is_waiting=True, debounce="1h")


@row(100)
def many_debounce_new(run: Run) -> None:
    _many_debounced(run, is_waiting=False)


@row(100)
def many_debounce_waiting(run: Run) -> None:
    _many_debounced(run, is_waiting=True)


def _each_key(run: Run, *, is_waiting: bool, **options: str) -> None:
    job = run.job()
    for size in run.sizes:
        keyed_jobs = [job.using(key=key, **options) for key in keys(size)]
        if is_waiting:
            run.app.enqueue_many([each.prepare(0) for each in keyed_jobs])
        with run.measure(size):
            for each in keyed_jobs:
                each.enqueue(0)


def _many_debounced(run: Run, *, is_waiting: bool) -> None:
    job = run.job()
    for size in run.sizes:
        keyed_jobs = [job.using(key=key, debounce="1h") for key in keys(size)]
        if is_waiting:
            run.app.enqueue_many([each.prepare(0) for each in keyed_jobs])
        with run.measure(size):
            run.app.enqueue_many([each.prepare(1) for each in keyed_jobs])
