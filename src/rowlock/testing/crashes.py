"""Simulate a process crash at a chosen point of a handler.

From the crash point on, each of the handler's statements and commits raises `Crash`. Its job then runs again, as after
the death of a real process.
"""

import inspect
import types
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import PurePath
from traceback import walk_stack
from typing import Any

from sqlalchemy import Connection, Engine, event

from rowlock.model.attempts.context import Context
from rowlock.model.attempts.outcomes import Retry
from rowlock.model.jobs.job import Job
from rowlock.worker.attempts.stray_tasks import open_here


class Crash(BaseException):
    """The exception that simulates a process crash in a handler."""


class Attempt:
    """One run of the handler."""

    def __init__(self, current_line: Callable[[], int | None]) -> None:
        self._current_line = current_line
        self.is_dead = False
        self.connections: set[Connection] = set()
        """The sync connections that the handler has used, except a transactional job's own connection."""

    def follow(self, coroutine: Any) -> None:
        """Read the current line from an async handler's coroutine, which isn't on the stack while it is suspended."""
        self._current_line = lambda: coroutine.cr_frame and coroutine.cr_frame.f_lineno

    def crash(self) -> int | None:
        """Mark the handler as dead, and return its current line."""
        self.is_dead = True
        return self._current_line()


_attempt: ContextVar[Attempt | None] = ContextVar("rowlock_crashes", default=None)


class Crashes:
    """A crash injector. It counts the crash points that the handler of `job` passes, and crashes at number `at`."""

    def __init__(self, job: Job[Any, Any], at: int = 0) -> None:
        self._handler = job.handler
        self._name = job.name
        self._file = PurePath(job._definition.site.file).name
        self._crash_at = at
        self.points_reached = 0
        """The number of crash points that the handler has reached."""
        self.where = ""
        """Where the handler died."""

    def handler(self) -> Callable[..., Any]:
        """Return the handler. Wrap an async handler to add a crash point after each await, which middleware can't."""
        return self._run_async if inspect.iscoroutinefunction(self._handler) else self._handler

    async def _run_async(self, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = self._handler(*args, **kwargs)
        if (attempt := _attempt.get()) is not None:
            attempt.follow(coroutine)
        return await self._await_with_crash_points(coroutine)

    @contextmanager
    def middleware(self, ctx: Context) -> Generator[None]:
        """Inject the crash. This is the outermost middleware, so other middleware's commits are crash points too."""
        if ctx.job != self._name:
            yield
            return
        code = inspect.unwrap(self._handler).__code__
        attempt = Attempt(lambda: next((line for frame, line in walk_stack(None) if frame.f_code is code), None))
        with _attempt.set(attempt):
            try:
                yield
                self._reach_crash_point("at the end of the handler")
            except BaseException:
                if attempt.is_dead:
                    for conn in attempt.connections:
                        _roll_back(conn)
                    raise Retry from None  # like a real crash: spends an attempt, and calls no failure hook
                raise

    @types.coroutine
    def _await_with_crash_points(self, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
        """Await the handler, with a crash point after each suspension, before the handler gets the result."""
        step: Callable[[Any], Any] = coroutine.send
        value: Any = None
        while True:
            try:
                waits_for = step(value)
            except StopIteration as end:
                return end.value
            try:
                value = yield waits_for
                step = coroutine.send
                self._reach_crash_point("after an await", raise_if_dead=False)
            except BaseException as error:  # noqa: BLE001 - forward cancellations, too
                step = coroutine.throw
                value = error

    def _reach_crash_point(self, description: str, *, raise_if_dead: bool = True) -> None:
        """Raise `Crash` if this is the chosen crash point. With `raise_if_dead`, also raise after an earlier crash."""
        attempt = _attempt.get()
        if attempt is None:  # the statement doesn't come from the handler under test
            return
        if not attempt.is_dead:
            self.points_reached += 1
            if self.points_reached == self._crash_at:
                raise_if_dead = True
                line = attempt.crash()
                self.where = description if line is None else f"{description} ({self._file}:{line})"
        if attempt.is_dead and raise_if_dead:
            raise Crash

    @contextmanager
    def watch_engines(self) -> Generator[None]:
        """Count each statement and each commit of the handler, on every engine."""

        def on_statement(conn: Connection, _cursor: Any, text: str, *_: Any) -> None:
            attempt = _attempt.get()
            own = open_here()
            if attempt is not None and not conn.dialect.is_async and (own is None or own.sync is not conn):
                attempt.connections.add(conn)
            self._reach_crash_point(f"before {' '.join(text.split())[:60]}")

        def on_commit(conn: Connection) -> None:
            try:
                self._reach_crash_point("before COMMIT")
            except Crash:
                _roll_back(conn)  # SQLAlchemy doesn't roll back after a failed commit
                raise

        event.listen(Engine, "before_cursor_execute", on_statement)
        event.listen(Engine, "commit", on_commit)
        try:
            yield
        finally:
            event.remove(Engine, "before_cursor_execute", on_statement)
            event.remove(Engine, "commit", on_commit)


def _roll_back(conn: Connection) -> None:
    """Undo a dead handler's open transaction, as the database does when a process dies."""
    if not conn.closed and not conn.invalidated:
        conn.dialect.do_rollback(conn.connection)
