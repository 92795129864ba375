"""Find out where a running handler is, for the report of its timeout."""

import asyncio
import sys
import traceback
from collections.abc import Iterator
from itertools import dropwhile
from threading import Thread
from types import FrameType, TracebackType
from typing import Any


def stack_of(runner: Thread | asyncio.Task[Any] | None) -> TracebackType | None:
    """Return the calls that a thread or a waiting task is in, as a traceback. None if it isn't running."""
    if runner is None:
        return None
    frames = _frames_of_thread(runner) if isinstance(runner, Thread) else list(_frames_of_task(runner))
    stack = None
    for frame in reversed(frames):
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
    return stack


def _frames_of_thread(thread: Thread) -> list[FrameType]:
    """Return the frames from the first of Rowlock's inwards."""
    innermost = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - documented
    if innermost is None:
        return []
    frames = reversed([frame for frame, _ in traceback.walk_stack(innermost)])
    return list(dropwhile(lambda frame: not str(frame.f_globals.get("__name__")).startswith("rowlock."), frames))


def _frames_of_task(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames from the task's coroutine inwards. `Task.get_stack` has only the first."""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await
