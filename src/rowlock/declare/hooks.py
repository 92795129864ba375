"""The hooks that an application declares. Workers call them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TypeVar

from rowlock.errors import DeclarationError, DeclarationTypeError
from rowlock.model.validation import shown
from rowlock.worker.monitoring.events import EVENTS, Hooks

F = TypeVar("F", bound=Callable[..., object])


class HookDecorators:
    """The decorators of an application that declare hooks. A failing hook never fails the record."""

    def __init__(self) -> None:
        self.hooks = Hooks()

    def on(self, event: str) -> Callable[[F], F]:
        """Call a function at each event: enqueued, claimed, settled, lost, blocked, rescued, swept or outage.

        The function gets an `Event`. It must be sync and short, because a worker calls it on its event loop. `enqueued`
        comes when the record is written, so the caller's transaction may still be rolled back. Raises DeclarationError.
        """
        if event not in EVENTS:
            raise DeclarationError(f"app.on({shown(event)}): no such event; the events are {', '.join(EVENTS)}")

        def listen(listener: F) -> F:
            self.hooks.events.setdefault(event, []).append(_sync(listener, f"app.on({event!r})"))
            return listener

        return listen

    def before_enqueue(self, hook: F) -> F:
        """Call `hook(job, headers)` before each record is written. It can add to the dict `headers`.

        The job finds them in `ctx.headers`. This is how a trace, a tenant or a language travels with a job. For a
        batch's callback, the hook runs in `app.batch(…)`. For a schedule, it runs in the worker.
        """
        self.hooks.before_enqueue.append(_sync(hook, "app.before_enqueue"))
        return hook

    def before_attempt(self, hook: F) -> F:
        """Call `hook(ctx)` before each handler, on the handler's own thread or task."""
        self.hooks.before_attempt.append(_sync(hook, "app.before_attempt"))
        return hook

    def after_attempt(self, hook: F) -> F:
        """Call `hook(ctx)` after each handler, however it ended, on the handler's own thread or task."""
        self.hooks.after_attempt.append(_sync(hook, "app.after_attempt"))
        return hook

    def on_failure(self, hook: F) -> F:
        """Call `hook(exc, ctx)` with the exception of a failed attempt, for example for an error tracker."""
        self.hooks.on_failure.append(_sync(hook, "app.on_failure"))
        return hook


def _sync(hook: F, where: str) -> F:
    if not callable(hook):
        raise DeclarationTypeError(f"{where}: {shown(hook)} is not a function; give a sync function")
    if inspect.iscoroutinefunction(hook):
        raise DeclarationTypeError(
            f"{where}: an async function can't be a hook, because nothing would await it; make it sync"
        )
    return hook
