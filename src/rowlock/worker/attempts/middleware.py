"""Call a handler inside the application's middleware: in a task, on a thread, or in a handler process."""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack
from functools import partial
from typing import Any

from rowlock.errors import DeclarationError
from rowlock.model.attempts.context import Context, Middleware
from rowlock.model.helpers.frozen_errors import FrozenErrorGuard
from rowlock.model.helpers.validation import short_repr


async def acall(handler: Callable[[], Awaitable[Any]], middleware: Sequence[Middleware], ctx: Context) -> Any:
    """Await the handler inside the middleware, and return its result. The first middleware is the outermost."""
    answer = None
    async with AsyncExitStack() as stack:
        for each in middleware:
            manager = _manager(each, ctx)
            if isinstance(manager, AbstractAsyncContextManager):
                await stack.enter_async_context(FrozenErrorGuard(manager))
            else:
                stack.enter_context(FrozenErrorGuard(manager))
        answer = await handler()
    return answer  # noqa: RET504 - middleware may have suppressed an exception


def call(
    handler: Callable[[], Any],
    middleware: Sequence[Middleware],
    ctx: Context,
    get_loop: Callable[[], asyncio.AbstractEventLoop],
) -> Any:
    """Call a sync handler inside the middleware, and return its result. The first middleware is the outermost.

    Sync middleware runs on this thread. Async middleware runs on the loop that `get_loop` returns, which must run on
    another thread: the clients and pools that such middleware uses belong to one loop.
    """
    answer = None

    def enter(index: int) -> None:
        nonlocal answer
        if index == len(middleware):
            answer = handler()
            return
        manager = _manager(middleware[index], ctx)
        if isinstance(manager, AbstractContextManager):
            with FrozenErrorGuard(manager):
                enter(index + 1)
        else:
            _inside_async(manager, partial(enter, index + 1), get_loop())

    enter(0)
    return answer


def name_of(middleware: Middleware) -> str:
    """Return a name for the middleware that is the same in every process."""
    return getattr(middleware, "__qualname__", type(middleware).__qualname__)


def _manager(middleware: Middleware, ctx: Context) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
    manager = middleware(ctx)
    if not isinstance(manager, AbstractContextManager | AbstractAsyncContextManager):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise DeclarationError(
            f"The middleware {name_of(middleware)} returned {short_repr(manager)}, not a context manager. Decorate it "
            "with @contextmanager, and yield where the handler runs."
        )
    return manager


def _inside_async(
    manager: AbstractAsyncContextManager[Any], body: Callable[[], None], loop: asyncio.AbstractEventLoop
) -> None:
    """Run `body` on this thread while a task on `loop` holds `manager` open.

    One task both enters and exits, as cancel scopes and the tokens of context variables require. Exceptions cross the
    threads as values, because a SystemExit that leaves a task stops its loop.
    """
    entered: Future[contextvars.Context | None] = Future()
    ended: Future[BaseException | None] = Future()
    ended.set_running_or_notify_cancel()  # cancelling the task can't stop this thread

    async def hold() -> BaseException | None:
        try:
            async with FrozenErrorGuard(manager):
                entered.set_result(contextvars.copy_context())
                if (raised := await asyncio.wrap_future(ended)) is not None:
                    raise raised  # noqa: TRY301 - pass the exception to the manager's `__aexit__`
        except BaseException as error:  # noqa: BLE001 - raised again on the thread
            return error
        return None

    held = asyncio.run_coroutine_threadsafe(hold(), loop)
    held.add_done_callback(lambda _: entered.done() or entered.set_result(None))
    if (variables := entered.result()) is not None:
        try:
            variables.run(body)
        except BaseException as error:  # noqa: BLE001 - raised again in the task
            ended.set_result(error)
        else:
            ended.set_result(None)
    if (failure := held.result()) is not None:
        raise failure
