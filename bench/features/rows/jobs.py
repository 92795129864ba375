"""Backlogs of empty jobs, from `enqueue_many` to their end, on a running worker with the default four slots."""

import time

from bench.features import floor
from bench.features.harness import Run, afinish, finish, keys, row
from rowlock import BatchEnded, Context, Dead, Retry


@row(300, floor=floor.Plain)
def plain(run: Run) -> None:
    run.backlog(run.job())


@row(300)
def plain_async(run: Run) -> None:
    run.backlog(run.job(afinish))


@row(20, floor=floor.Transactional)
def transactional(run: Run) -> None:
    run.backlog(run.job(transactional=True))


@row(20)
def transactional_async(run: Run) -> None:
    run.backlog(run.job(afinish, transactional=True))


@row(100)
def in_process(run: Run) -> None:
    """The processes have started before."""
    from bench.features.programs.processes import app, in_process

    app.migrate()
    run.app = app
    run.sizes = (100, *run.sizes[1:])
    run.backlog(in_process)


@row(5)
def one_at_a_time(run: Run) -> None:
    """A light load, in which no two jobs share a claim."""
    job = run.job()
    run.start_worker()
    for size in run.sizes:
        with run.measure(size):
            for n in range(size):
                job.enqueue(n)
                run.wait(1)
                time.sleep(0.01)


@row(100)
def keyed(run: Run) -> None:
    _with_keys(run)


@row(50)
def debounced(run: Run) -> None:
    _with_keys(run, debounce=0.01)


@row(100)
def fair(run: Run) -> None:
    """Ten tenants, with the priorities of the guide to fair queueing."""
    job = run.job()
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=size):
            run.app.enqueue_many([job.using(priority=100 + (n // 10).bit_length()).prepare(n) for n in range(size)])


@row(50)
def retried(run: Run) -> None:
    """Each job has two attempts."""

    def retry_once(ctx: Context, n: int) -> Retry | None:
        return Retry(delay=0) if ctx.attempt == 1 else finish()

    run.backlog(run.job(retry_once))


@row(50)
def dead(run: Run) -> None:
    def give_up(n: int) -> None:
        finish()
        raise Dead("given up")

    run.backlog(run.job(give_up))


@row(50)
def progress(run: Run) -> None:
    def report(ctx: Context, n: int) -> None:
        ctx.progress(1, 2)
        finish()

    run.backlog(run.job(report))


@row(30)
def result(run: Run) -> None:
    """Each result is stored, and read with `wait_result`."""

    def double(n: int) -> int:
        return 2 * n

    job = run.job(double, keep_result="1h")
    run.start_worker()
    for size in run.sizes:
        with run.measure(size):
            for each in job.enqueue_many(range(size)):
                job.wait_result(each.id, timeout=60)


@row(100)
def in_one_batch(run: Run) -> None:
    job, callback = run.job(), run.job(_end_batch)
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=size + 1), run.app.batch(then=callback) as batch:
            job.enqueue_many(range(size), batch=batch)


@row(10)
def small_batches(run: Run) -> None:
    """An item is a batch with one job and its callback."""
    job, callback = run.job(), run.job(_end_batch)
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=2 * size):
            for n in range(size):
                with run.app.batch(then=callback) as batch:
                    job.using(batch=batch).enqueue(n)


def _end_batch(batch: BatchEnded) -> None:
    finish()


def _with_keys(run: Run, **options: float) -> None:
    job = run.job()
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=size):
            run.app.enqueue_many([job.using(key=key, **options).prepare(0) for key in keys(size)])
