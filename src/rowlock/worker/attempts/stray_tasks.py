"""Stop exceptions in a handler's background tasks from ending the worker's event loop.

asyncio lets SystemExit and KeyboardInterrupt of any task end the loop. For tasks that a handler starts, a task
factory puts a wrapper around the coroutine that turns them into a failure of the attempt. It does nothing for
tasks that no attempt started. A worker on the application's own loop doesn't install it.
"""

import asyncio
import contextvars
import weakref
from collections.abc import Coroutine
from typing import Any, Protocol

from rowlock.model.attempts.context import Context
from rowlock.model.attempts.steps import AttemptSteps, inside_step
lazy from rowlock.store.connections.handler_transaction import HandlerTransaction


class TaskOwner(Protocol):
    """The part of an attempt that its tasks and log records use."""

    _is_in_handler: bool
    write_outside_steps: str | None
    thread_calls: Any
    """The attempt's `ThreadCalls`, or None."""

    @property
    def steps(self) -> AttemptSteps | None:
        """None until the handler takes its first step."""
        ...

    @property
    def ended(self) -> float | None:
        """When the handler ended."""
        ...

    @property
    def transaction(self) -> HandlerTransaction | None:
        """The transaction of a transactional handler, or of its current step."""
        ...

    @property
    def record(self) -> Any:
        """The claimed record."""
        ...

    @property
    def database(self) -> str:
        """The name of the record's database."""
        ...

    def context(self) -> Context:
        """Return the handler's context."""
        ...

    def fail_from_task(self, error: BaseException) -> None:
        """Fail the attempt with an exception from one of its tasks."""


current: contextvars.ContextVar[TaskOwner | None] = contextvars.ContextVar("rowlock_attempt", default=None)


def current_context() -> Context | None:
    """Return the context of the running job, for code that the handler calls.

    It is a context variable: middleware, tasks that the handler starts and `asyncio.to_thread` see it, too.

    Returns:
        The `Context` that the handler gets, or None outside of a job.
    """
    attempt = current.get()
    return None if attempt is None else attempt.context()


def open_here() -> HandlerTransaction | None:
    """Return the current handler's transaction, or None if the handler isn't transactional or has finished."""
    attempt = current.get()
    return None if attempt is None or attempt.ended is not None else attempt.transaction


def note_write(what: str) -> None:
    """Tell the current attempt, if any, of a write outside of its steps. The next attempt would repeat that."""
    if (attempt := current.get()) is not None and inside_step.get() is None:
        attempt.write_outside_steps = what


class StrayExit(Exception):  # noqa: N818 - named after SystemExit
    """Wraps a SystemExit or KeyboardInterrupt from a task that a handler started. `__cause__` is the original."""


async def _contained(coro: Coroutine[Any, Any, Any], attempt: TaskOwner) -> Any:
    try:
        return await coro
    except (SystemExit, KeyboardInterrupt) as error:
        attempt.fail_from_task(error)
        if (task := asyncio.current_task()) is not None:
            # The attempt reports the error, so silence asyncio's "exception was never retrieved".
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        raise StrayExit(f"a task of the handler raised {type(error).__name__}") from error
    except GeneratorExit as error:
        # Fail the attempt only if its code raised this, not if an abandoned task is being garbage-collected.
        if _being_stepped(coro):
            attempt.fail_from_task(error)
        raise


def _being_stepped(coro: object) -> bool:
    try:
        task: asyncio.Task[Any] | None = asyncio.current_task()
    except RuntimeError:
        return False
    outer: Any = task.get_coro() if task is not None else None
    frame = getattr(outer, "cr_frame", None)
    return frame is not None and frame.f_code is _contained.__code__ and frame.f_locals.get("coro") is coro


class _Factory:
    """The task factory of one event loop. It passes each task on to the factory that the loop had before."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.users = 0
        self.previous: Any = loop.get_task_factory()

    def __call__(self, loop: asyncio.AbstractEventLoop, coro: Any, **options: Any) -> Any:
        context: contextvars.Context | None = options.get("context")
        attempt = current.get() if context is None else context.get(current)
        if attempt is None or not asyncio.iscoroutine(coro):
            return self._create(loop, coro, options)
        task = self._create(loop, _contained(coro, attempt), options)
        # If the task is cancelled before its start, the wrapper never awaits the coroutine, and Python would warn.
        task.add_done_callback(lambda _: coro.close())
        if attempt.steps is not None and inside_step.get() is None:
            attempt.steps.note_task(task)
        return task

    def _create(self, loop: asyncio.AbstractEventLoop, coro: Any, options: dict[str, Any]) -> asyncio.Task[Any]:
        if self.previous is not None:
            return self.previous(loop, coro, **options)
        return asyncio.Task(coro, loop=loop, **options)


_factories: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Factory] = weakref.WeakKeyDictionary()


def install(loop: asyncio.AbstractEventLoop) -> None:
    """Install Rowlock's task factory on the loop. Several workers can share a loop."""
    factory = _factories.get(loop)
    if factory is None:
        factory = _factories[loop] = _Factory(loop)
        loop.set_task_factory(factory)
    factory.users += 1


def is_installed(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop has Rowlock's task factory."""
    return loop in _factories


def uninstall(loop: asyncio.AbstractEventLoop) -> None:
    """Give the loop its earlier factory back when its last worker has stopped."""
    factory = _factories.get(loop)
    if factory is None:
        return
    factory.users -= 1
    if factory.users <= 0:
        del _factories[loop]
        # If the application has since installed its own task factory, that factory calls ours, so leave both in place.
        if loop.get_task_factory() is factory:
            loop.set_task_factory(factory.previous)
