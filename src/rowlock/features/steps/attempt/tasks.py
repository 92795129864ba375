"""Know the tasks of a handler: which take steps for `ctx.agather`, which still run, and whether one was cancelled."""

import asyncio
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

from rowlock.features.steps.attempt.turns import Turns, current_task, this_task
from rowlock.features.steps.rows import Key
from rowlock.worker.attempts import stray_tasks

below_agather: ContextVar[bool] = ContextVar("rowlock_below_agather", default=False)
"""Whether the current task is a branch of `ctx.agather`, or was started by one."""


class Tasks:
    """The tasks of one attempt. `origin` is the handler's own task or thread."""

    def __init__(self, origin: object, turns: Turns) -> None:
        self._origin = origin
        self._turns = turns
        self.is_async = isinstance(origin, asyncio.Task)
        self.branches: set[asyncio.Task[Any]] = set()
        """The tasks that the handler's own task awaits through `ctx.agather`. They end before its next step."""
        self._running: set[asyncio.Task[Any]] = set()
        self._has_cancelled = False
        is_watched = current_task() is None or stray_tasks.is_installed(asyncio.get_running_loop())
        self._foreign = None if is_watched else asyncio.all_tasks()
        """The tasks from before the handler, if no task factory reports the handler's."""

    @property
    def has_cancelled(self) -> bool:
        """Whether one of the handler's tasks was cancelled."""
        return self._has_cancelled or any(task.cancelling() for task in list(self._running))

    def add(self, task: asyncio.Task[Any]) -> None:
        """Note a task that the handler has started outside of its steps."""
        self._running.add(task)
        task.add_done_callback(self._forget)

    def add_branches(self, tasks: Iterable[asyncio.Future[Any]]) -> None:
        """Note the branches of the current task's `ctx.agather`."""
        if this_task() is self._origin or this_task() in self.branches:
            for task in tasks:
                if isinstance(task, asyncio.Task):  # a plain future takes no steps
                    self.branches.add(task)
                    task.add_done_callback(self.branches.discard)

    def look_around(self) -> None:
        """On the application's own loop, count every task that has begun since the handler as one of its own."""
        if self._foreign is not None and current_task() is not None:
            for task in asyncio.all_tasks() - self._foreign - self._running:
                self.add(task)

    def have_all_arrived(self, key: Key) -> bool:
        """Return whether no task that the handler has started can still come to a saved step before new work."""
        self.look_around()
        others = {*self.branches, *self._running} - self._turns.tasks_at_new_work(key) - {current_task()}
        return all(task.done() or task.cancelling() for task in others)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        self._has_cancelled |= task.cancelled() or task.cancelling() > 0
