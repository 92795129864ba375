"""Call the listeners of `dead` and `blocked` off the event loop, because they send mail and write rows.

Each listener has a thread and a queue of its own, so one that hangs delays neither a job nor another listener. The
queues are bounded. The listeners of a `FollowUp` run in the same way. Everything here runs on the worker's loop, except
`_Lane._call_waiting` and `_Lane._call`.
"""

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from time import monotonic

from rowlock.model.helpers.bare_errors import without_tracebacks
from rowlock.model.helpers.validation import pluralize
from rowlock.model.messages.log import job_label, log
from rowlock.store.connections.registry import current_schema
from rowlock.worker.monitoring.error_log import log_failure
from rowlock.worker.monitoring.events import Event, Hooks, name_of_hook
from rowlock.worker.runtime.threads import ThreadCall, Threads
from rowlock.worker.runtime.timeouts import end_all

type Listener = Callable[[Event], object]

MAX_WAITING = 10_000
"""Further events of a listener are dropped."""
MAX_TRACEBACKS = 50
"""Further waiting events lose their tracebacks, which keep all local variables of the failed handler."""
HUNG_S = 30.0
"""A call that takes longer gets a warning, and a burst no longer waits for it."""
TURN_S = 0.1
"""A thread takes further events for this long. With a thread switch for each, it would fall behind a busy worker."""


class FailureListeners:
    """A worker's listeners for dead and blocked jobs. `new_thread` creates a pool of one thread."""

    def __init__(self, hooks: Hooks, new_thread: Callable[[], Threads]) -> None:
        self._hooks = hooks
        self._new_thread = new_thread
        self._context = contextvars.copy_context()
        """That of the worker's start. The context in which a job ends may still have its transaction."""
        self._lanes: dict[int, _Lane] = {}

    def submit(self, event: Event) -> None:
        """Queue the event for each of its listeners."""
        for listener in self._hooks.events.get(event.name, ()):
            if id(listener) not in self._lanes:
                self._lanes[id(listener)] = _Lane(listener, self._hooks, self._new_thread(), self._context)
            self._lanes[id(listener)].submit(event)

    @property
    def is_busy(self) -> bool:
        """Whether a listener has events left, and doesn't hang. It may still enqueue jobs."""
        return any(lane.task is not None and not lane.hangs for lane in self._lanes.values())

    async def wait(self, seconds: float) -> None:
        """Wait until all events are delivered, or the time is up."""
        if tasks := [lane.task for lane in self._lanes.values() if lane.task is not None]:
            await asyncio.wait(tasks, timeout=seconds)

    async def close(self) -> None:
        """Drop the events that are left, and log how many."""
        while self._lanes:
            await self._lanes.popitem()[1].close()


class _Lane:
    """One listener, with the events that it hasn't finished. The first of them may be in its thread."""

    def __init__(self, listener: Listener, hooks: Hooks, thread: Threads, context: contextvars.Context) -> None:
        self._listener = listener
        self._name = name_of_hook(listener)
        self._hooks = hooks
        self._thread = thread
        self._context = context
        self._events: deque[Event] = deque()
        self._dropped = 0
        self.task: asyncio.Task[None] | None = None
        self.hangs = False

    def submit(self, event: Event) -> None:
        if len(self._events) >= MAX_WAITING:
            if not self._dropped:
                log.error("the listener %s is %s behind, so it misses further ones", self._name, self._backlog())
            self._dropped += 1
            return
        self._events.append(event if len(self._events) < MAX_TRACEBACKS else _without_traceback(event))
        if self.task is None:
            self.task = asyncio.create_task(self._deliver(), name="rowlock listener", context=self._context.copy())

    async def _deliver(self) -> None:
        while self._events:
            warning = asyncio.get_running_loop().call_later(HUNG_S, self._warn_of_hang)
            try:
                await ThreadCall(self._thread, self._call_waiting)
            finally:
                warning.cancel()
            self.hangs = False
        self.task = None
        self._log_dropped()

    def _call_waiting(self) -> None:
        """Call the listener for one turn. A failure ends the turn, because it may have broken a connection."""
        until = monotonic() + TURN_S
        with self._hooks.listener_connections(), suppress(IndexError):  # no event is left, or `close` has dropped them
            while True:
                has_succeeded = self._context.copy().run(self._call, self._events[0])
                self._events.popleft()
                if not has_succeeded or monotonic() >= until:
                    return

    def _call(self, event: Event) -> bool:
        try:
            with ExitStack() as scopes:
                scopes.enter_context(current_schema(self._hooks.schemas.get(event.database)))
                for scope in self._hooks.listener_scopes:
                    scopes.enter_context(scope())
                self._listener(event)
        except BaseException as error:  # noqa: BLE001 - not even its SystemExit may stop the worker
            # Unlike with other hooks, each failure is logged. It may be the only trace of a mail that wasn't sent.
            label = job_label(event.id, event.job, event.database, event.is_row)
            log_failure(error, "%s: the listener %s of %r failed", label, self._name, event.name, from_handler=True)
            return False
        return True

    def _warn_of_hang(self) -> None:
        self.hangs = True
        log.warning(
            "the listener %s hasn't returned for %g s, and is %s behind. Set a timeout for its network calls, or let "
            "it enqueue a job.",
            self._name,
            HUNG_S,
            self._backlog(),
        )

    def _backlog(self) -> str:
        return pluralize(len(self._events), "event")

    async def close(self) -> None:
        is_idle = self.task is None
        if self.task is not None:
            await end_all([self.task])
        self._dropped += len(self._events)
        self._events.clear()
        self._log_dropped()
        self._thread.close(1.0 if is_idle else 0.0)

    def _log_dropped(self) -> None:
        if self._dropped:
            log.error(
                "the listener %s was too slow, and has missed %s. `rowlock jobs list` shows how the jobs ended.",
                self._name,
                pluralize(self._dropped, "event"),
            )
            self._dropped = 0


def _without_traceback(event: Event) -> Event:
    return event if event.error is None else replace(event, error=without_tracebacks(event.error))
