"""Workflows. Unless a docstring says otherwise, one workflow has all items, one after another."""

import time
from collections.abc import Callable

from bench.features.harness import Run, finish, row
from rowlock import Context, Dead, Published, Signal

GO = Signal[int]("go")
COUNT = Published[int]("count")


def same(n: int) -> int:
    return n


@row(50)
def step(run: Run) -> None:
    _in_turn(run, lambda ctx, n: ctx.step(f"step {n}", same, n))


@row(50)
def step_async(run: Run) -> None:
    async def asame(n: int) -> int:
        return n

    async def workflow(ctx: Context, count: int) -> None:
        for n in range(count):
            await ctx.astep(f"step {n}", asame, n)
        finish()

    _run_once(run, workflow)


@row(15)
def transaction(run: Run) -> None:
    _in_turn(run, lambda ctx, n: ctx.transaction(f"write {n}", same, n))


@row(20)
def publish(run: Run) -> None:
    _in_turn(run, lambda ctx, n: ctx.publish(f"count {n}", COUNT, n))


@row(5)
def step_and_sleep(run: Run) -> None:
    def step_and_sleep(ctx: Context, n: int) -> None:
        ctx.step(f"step {n}", same, n)
        ctx.sleep(f"sleep {n}", 0.03)

    _in_turn(run, step_and_sleep)


@row(5)
def child(run: Run) -> None:
    job = run.job(same, keep_result="1h")
    _in_turn(run, lambda ctx, n: ctx.child(f"child {n}", job.prepare(n)))


@row(40)
def children_at_once(run: Run) -> None:
    job = run.job(same, keep_result="1h")

    def workflow(ctx: Context, count: int) -> None:
        ctx.children("children", [job.prepare(n) for n in range(count)])
        finish()

    _run_once(run, workflow)


@row(5)
def continue_as_new(run: Run) -> None:
    def workflow(ctx: Context, count: int) -> None:
        ctx.step("step", same, count)
        if count > 1:
            ctx.continue_as_new(count - 1)
        finish()

    _run_once(run, workflow)


@row(20)
def short(run: Run) -> None:
    """An item is a workflow with three steps, in a backlog."""

    def workflow(ctx: Context, n: int) -> None:
        for name in ("reserve", "charge", "ship"):
            ctx.step(name, same, n)
        finish()

    run.backlog(run.job(workflow))


@row(3)
def signal(run: Run) -> None:
    """An item is a signal that wakes a waiting workflow, which then ends. They are sent one at a time."""

    def workflow(ctx: Context, n: int) -> None:
        ctx.step("ready", finish)
        ctx.wait_signal("wait", GO, timeout="1h")
        finish()

    job = run.job(workflow)
    run.start_worker()
    for size in run.sizes:
        waiting = job.enqueue_many(range(size))
        run.wait(size)
        with run.measure(size):
            for each in waiting:
                job.signal(GO, 1, id=each.id)
                run.wait(1)


@row(5)
def compensation(run: Run) -> None:
    undo = run.job()

    def saga(ctx: Context, count: int) -> None:
        for n in range(count):
            ctx.add_compensation(f"undo {n}", undo.prepare(n))
        ctx.step("ready", finish)
        ctx.wait_signal("wait", GO, timeout="1h")
        raise Dead("given up")

    job = run.job(saga)
    run.start_worker()
    for size in run.sizes:
        id = job.enqueue(size).id
        run.wait(1)
        with run.measure(size, finishes=size):
            job.signal(GO, 1, id=id)
        time.sleep(0.2)  # until the saga has ended


def _in_turn(run: Run, item: Callable[[Context, int], object]) -> None:
    def workflow(ctx: Context, count: int) -> None:
        for n in range(count):
            item(ctx, n)
        finish()

    _run_once(run, workflow)


def _run_once(run: Run, workflow: Callable[[Context, int], object]) -> None:
    job = run.job(workflow)
    run.start_worker()
    for size in run.sizes:
        with run.measure(size, finishes=1):
            job.enqueue(size)
