"""Lets async code use the connections of a sync engine, and sync code those of an async engine.

An application gives Rowlock one engine, and Rowlock needs both kinds. The other kind can't be built from the URL: TLS
settings, passwords and the search path can be in `connect_args`, in `creator=` or in event listeners, all written for
one driver. So the given driver opens every connection, and each connection gets a thread that makes the driver's calls.
aiosqlite does the same for sqlite3.
"""

import asyncio
import contextvars
import os
import queue
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import cache, partial
from typing import Any

from sqlalchemy import Dialect, Engine
from sqlalchemy.util import await_only, greenlet_spawn

from rowlock.errors import UnsupportedDatabase
from rowlock.store.driver import sockets
from rowlock.store.event_loop import patched_by

CONNECT_TIMEOUT_S = 20.0
"""The max time that a caller waits for a connection. The application's engine may have no timeout."""


class _DriverThread(threading.Thread):
    """A thread that owns one connection of `engine` and runs calls in order. An async driver gets an event loop."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(name="rowlock-connection", daemon=True)
        self.engine = engine
        self.connection: Any = None
        self._stopped = False
        self._pid = os.getpid()
        # Don't import `SimpleQueue` by name: gevent may monkey-patch it after this module is loaded.
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()

    @property
    def stopped(self) -> bool:
        """Whether calls are no longer served. A forked process inherits this object, but not the thread."""
        return self._stopped or self._pid != os.getpid()

    def run(self) -> None:
        if self.engine.dialect.is_async:
            with closing(asyncio.SelectorEventLoop()) as loop:  # psycopg refuses Windows' default loop
                self._serve(lambda function: loop.run_until_complete(greenlet_spawn(function)))
        else:
            self._serve(lambda function: function())

    def _serve(self, run: Callable[[Callable[[], Any]], Any]) -> None:
        while (call := self._calls.get()) is not None:
            try:
                call[1].set_result(run(call[0]))
            except BaseException as error:  # noqa: BLE001 - re-raised in the caller
                call[1].set_exception(error)
            del call  # an error's traceback would keep the caller's objects alive
        with suppress(Exception):  # the connection may be broken already
            run(self.disconnect)

    def connect(self) -> None:
        """Open the connection through the engine's pool, so that all its listeners run."""
        pooled = self.engine.raw_connection()
        self.connection = pooled.dbapi_connection
        pooled.detach()

    def disconnect(self) -> None:
        """Close the connection, if there is one."""
        if self.connection is not None:
            self.connection.close()

    def call(self, function: Callable[[], Any], timeout: float | None = None) -> Any:
        """Run `function` on this thread and return its result. If the wait is interrupted, drop the connection."""
        if self.stopped:
            raise self.engine.dialect.loaded_dbapi.InterfaceError("the connection is closed")
        if not self.engine.dialect.is_async:
            return await_only(self._acall(function, timeout))
        future = self._submit(function)
        try:
            return future.result(timeout)
        finally:
            self._abort_unless_done(future)

    async def _acall(self, function: Callable[[], Any], timeout: float | None) -> Any:
        future = self._submit(function)
        try:
            async with asyncio.timeout(timeout):
                return await asyncio.wrap_future(future)
        finally:
            self._abort_unless_done(future)

    def _submit(self, function: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()  # so that cancelling the wait can't cancel the future
        self._calls.put((function, future))
        return future

    def _abort_unless_done(self, future: Future[Any]) -> None:
        if not future.done():
            self.abort()

    def abort(self) -> None:
        """Stop the thread, and shut down the socket to interrupt a blocked call."""
        if not self.stopped and self.connection is not None:
            sockets.shut(self.engine.dialect.get_driver_connection(self.connection))
        self.stop()

    def stop(self) -> None:
        """Let the thread close the connection and end. Don't wait for it."""
        self._stopped = True
        self._calls.put(None)


class _Proxy:
    """A proxy for a driver object, which runs method calls on the connection's thread."""

    driver_thread: _DriverThread
    wrapped: Any

    def __init__(self, thread: _DriverThread, wrapped: Any) -> None:
        vars(self).update(driver_thread=thread, wrapped=wrapped)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.wrapped, name)
        return partial(self._call, value) if callable(value) else value

    def __setattr__(self, name: str, value: Any) -> None:
        self._call(setattr, self.wrapped, name, value)

    def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return self.driver_thread.call(partial(method, *args, **kwargs))


class _Cursor(_Proxy):
    """A cursor proxy that runs every method on the connection's thread, because any of them may do network I/O."""

    def close(self) -> None:
        if not self.driver_thread.stopped:
            self._call(self.wrapped.close)

    async def _async_soft_close(self) -> None:
        """Do nothing. SQLAlchemy calls this on the cursors of async engines."""


class _BufferedCursor(_Cursor):
    """A client-side cursor of a sync driver. `execute` buffers all rows, so fetching needs no thread switch."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name) if name.startswith("fetch") else super().__getattr__(name)

    def close(self) -> None:
        if not self.driver_thread.stopped:  # an aborted call may still be using the cursor
            self.wrapped.close()


class BridgedConnection(_Proxy):
    """A new DBAPI connection of `engine`: a sync one for an async pool, or an async one for a sync pool."""

    def __init__(self, engine: Engine) -> None:
        if engine.dialect.is_async and (library := patched_by()):  # greenlets can't each run an event loop
            raise UnsupportedDatabase(
                f"{library} has monkey-patched this process, so sync calls can't use an async engine "
                f"({engine.driver}). Pass App a URL, a sync engine, or both engines as App((engine, async_engine))."
            )
        thread = _DriverThread(engine)
        thread.start()
        try:
            thread.call(partial(contextvars.copy_context().run, thread.connect), CONNECT_TIMEOUT_S)
        except BaseException:
            thread.stop()
            raise
        super().__init__(thread, thread.connection)
        weakref.finalize(self, thread.stop).atexit = False

    def cursor(self, *args: Any, **kwargs: Any) -> _Cursor:
        """Return a cursor. SQLAlchemy passes arguments only for server-side cursors."""
        if args or kwargs or self.driver_thread.engine.dialect.is_async:
            return _Cursor(self.driver_thread, self._call(self.wrapped.cursor, *args, **kwargs))
        return _BufferedCursor(self.driver_thread, self.wrapped.cursor())

    def close(self) -> None:
        """Close the connection and end its thread."""
        try:
            if not self.driver_thread.stopped:
                self.driver_thread.call(self.driver_thread.disconnect)
        finally:
            self.driver_thread.stop()


def bridged_dialect(dialect: Dialect) -> Dialect:
    """Return a view of a SQLAlchemy dialect that works on `BridgedConnection`: async if it is sync, and vice versa."""
    view: Any = object.__new__(_bridged_class(type(dialect)))
    # Share the attributes, because SQLAlchemy stores the server's capabilities there on the first connect.
    view.__dict__ = vars(dialect)
    return view


@cache
def _bridged_class(base: Any) -> Any:
    class Bridged(base):
        is_async = not base.is_async
        has_terminate = True
        supports_statement_cache = True

        def do_terminate(self, dbapi_connection: BridgedConnection) -> None:
            dbapi_connection.driver_thread.abort()

        def get_driver_connection(self, connection: BridgedConnection) -> Any:
            return base.get_driver_connection(self, connection.wrapped)

    return Bridged
