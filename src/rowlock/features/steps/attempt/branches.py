"""Run the branches of `ctx.agather`.

A later attempt raises a saved failure at once. If that cancelled the other branches, as in a `TaskGroup`, they would
miss their saved results. So every branch runs to its end. The order in which they end isn't saved, so it must not
decide which error is raised.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rowlock.errors import StepError, StepFailed
from rowlock.model.attempts.outcomes import Dead, Outcome


async def gather_branches(
    branches: Sequence[Awaitable[Any]],
    *,
    return_exceptions: bool,
    on_error: Callable[[BaseException], None] = lambda _: None,
    on_start: Callable[[Sequence[asyncio.Future[Any]]], None] = lambda _: None,
) -> list[Any]:
    """See `Context.agather`. `on_start` gets the tasks, and `on_error` a branch's error as soon as it has ended."""
    for branch in branches:
        if not inspect.isawaitable(branch):
            raise StepError(
                f"ctx.agather got a {type(branch).__name__}, which can't be awaited. Pass each branch as an argument "
                "of its own, as in ctx.agather(ctx.astep(…), book(ctx)) or ctx.agather(*branches)."
            )

    def report(task: asyncio.Future[Any]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            on_error(error)

    tasks = [asyncio.ensure_future(branch) for branch in branches]
    on_start(tasks)
    for task in tasks:
        if task.done():  # `asyncio.gather` can return before its callback would run
            report(task)
        else:
            task.add_done_callback(report)
    # If the caller is cancelled, this cancels the branches, waits for them, and raises `CancelledError`.
    results = await asyncio.gather(*tasks, return_exceptions=True)
    # Ask the tasks, because a branch may return an exception as its value.
    errors = [result for task, result in zip(tasks, results, strict=True) if _has_raised(task)]
    if return_exceptions:
        errors = [error for error in errors if not isinstance(error, StepFailed)]
    if errors:
        raise min(errors, key=_rank)
    return results


def _has_raised(task: asyncio.Future[Any]) -> bool:
    return task.cancelled() or task.exception() is not None


def _rank(error: BaseException) -> int:
    """Return which error is raised first. A handler that catches a milder one would go on, and never see the others."""
    if not isinstance(error, Exception):
        return 0
    if isinstance(error, Dead):
        return 1
    if isinstance(error, Outcome):
        return 2
    return 4 if isinstance(error, StepFailed) else 3
