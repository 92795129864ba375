"""Let the parallel steps of one attempt take turns, on tasks and on threads."""

import asyncio
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from rowlock.errors import StepError
from rowlock.features.steps.attempt.exits import Exit, Leave
from rowlock.features.steps.rows import CALLS, WAITS, Key, StepKind, key_of
from rowlock.store.event_loop import is_on_event_loop

THREAD_POLL_S = 0.25
"""How often an async step checks whether the steps of other threads have ended."""
_ALONE = WAITS | {StepKind.TRANSACTION, StepKind.POINT}


class _Pending(NamedTuple):
    """An async step, or a call of `ctx.agather`, that hasn't returned to the handler."""

    task: asyncio.Task[Any]
    cancels: int
    """The task's cancellations before the step. A `finally` block can take steps after one."""
    key: Key | None

    @property
    def is_cancelled(self) -> bool:
        return self.task.cancelling() > self.cancels


class Turns:
    """The steps that run or wait for their turn. Thread-safe, except for the async methods."""

    def __init__(self, exit: Exit) -> None:
        self._exit = exit
        self.lock = threading.Condition()
        self._active: dict[Key, StepKind] = {}
        """The steps that are at work."""
        self.pending: list[_Pending] = []
        self.gathers: list[_Pending] = []
        self._changed = asyncio.Event()
        self.failure_count = 0
        """How many steps have raised `StepFailed`. That leaves the other steps of a `gather` running."""
        self.has_ended = False

    @contextmanager
    def awaiting(self, among: list[_Pending], key: Key | None = None) -> Generator[None]:
        """Count the current task's step or `ctx.agather` as pending during the block."""
        among.append(pending := _Pending(this_task(), this_task().cancelling(), key))
        try:
            yield
        finally:
            among.remove(pending)

    def release(self, key: Key) -> None:
        """End a step's turn."""
        with self.lock:
            self._active.pop(key, None)
            self.lock.notify_all()

    def wait_for_threads(self) -> None:
        """Wait, or a step on another thread would run beside whatever follows the attempt."""
        with self.lock:
            self.lock.wait_for(lambda: not self._active or self.pending)

    def is_idle(self) -> bool:
        """Return whether no step runs or waits."""
        return not self.pending and not self._active

    @property
    def is_parallel(self) -> bool:
        """Whether several steps are at work."""
        return len(self._active) > 1

    def tasks_at_new_work(self, key: Key) -> set[asyncio.Task[Any]]:
        """Return the tasks that are at this step or at a call that runs, or that await `ctx.agather`."""
        at_work = (each for each in self.pending if each.key == key or self._active.get(each.key or key) in CALLS)
        return {each.task for each in (*at_work, *self.gathers)}

    def take_turn(self, name: str, kind: StepKind) -> None:
        """Block until this step may begin."""
        with self.lock:
            self.lock.wait_for(partial(self.activate, name, kind))

    def activate(self, name: str, kind: StepKind) -> bool:
        """Let a step begin, unless it has to wait for others. A wait, a transaction and the point run alone."""
        if self._exit.reason is not None:
            raise Leave
        with self.lock:
            kinds = {kind, *self._active.values()}
            if self._active and kinds & WAITS and not self.failure_count:
                other, _ = next(iter(self._active))
                raise StepError(
                    f"Step {name!r} runs at the same time as step {other!r}, but a wait must run alone. Pass all "
                    "children to one ctx.children, and send different events as values of one signal."
                )
            if (key := key_of(name, kind)) in self._active or (self._active and kinds & _ALONE):
                return False
            self._active[key] = kind
            return True

    async def until(self, fact: Callable[[], bool]) -> None:
        """Wait for a fact. It is checked whenever an async step or the handler ends, and now and then for threads."""
        while not fact():
            timer = asyncio.get_running_loop().call_later(THREAD_POLL_S, self.notify)
            try:
                await self._changed.wait()
            finally:
                timer.cancel()

    def notify(self) -> None:
        """Wake the async steps that wait in `until`."""
        self._changed.set()
        self._changed = asyncio.Event()


def current_task() -> asyncio.Task[Any] | None:
    """Return the running task, or None on a thread."""
    return asyncio.current_task() if is_on_event_loop() else None


def this_task() -> asyncio.Task[Any]:
    """Return the running task."""
    task = asyncio.current_task()
    assert task is not None
    return task
