"""The thread that runs all async work on an SQLite file.

Passing work to a thread is much cheaper than an async driver. The number of commits limits the speed of SQLite. So
functions that wait at the same time (a claim, a settlement, enqueues) share one write transaction, each in its own
savepoint.

The test kit uses this thread for servers, too. There, each function runs alone, on a connection from the pool.
"""

import asyncio
import queue
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from time import monotonic, sleep
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.store.migrations import blame_version
from rowlock.store.sql_context import SqlContext

MAX_TOGETHER = 64
MAX_LOCKED_SHARE = 0.75
"""The share of the time for which the thread may hold the write lock, or wait for it.

SQLite has no queue for that lock. Other writers poll it, up to 100 ms apart, so without gaps they would time out.
"""
MIN_PAUSE_S, MAX_PAUSE_S = 0.01, 0.11
"""Shorter pauses are saved up. In the longest one, every waiting writer polls."""


class AccessMode(Enum):
    """Whether a function reads, may write, or always writes."""

    READ = "reads"
    CONCURRENT_READ = "reads, and must not wait for queued writes"
    SEEK = "looks first, and writes only what it finds"
    WRITE = "writes"


class _Task(NamedTuple):
    kind: AccessMode
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[Any]


class WriterStopped(Exception):  # noqa: N818 - control flow, not an error
    """The thread takes no more work: its database was closed."""


class WriterThread:
    """Runs functions on one connection, in the order in which they were submitted, until `stop`."""

    def __init__(self, db: SqlContext, connect: Callable[[], Connection]) -> None:
        self._db = db
        self._connect = connect
        self._queue: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._stopped = False
        self._pause_until = 0.0
        self._thread = threading.Thread(target=self._serve, name=f"rowlock-sqlite-{db.name}", daemon=True)
        self._thread.start()

    async def submit[T](
        self, kind: AccessMode, function: Callable[..., T], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> T:
        """Run `function(conn, db, …)` on the thread, and wait for its result. Cancelling the wait doesn't stop it.

        After `stop`, raises `WriterStopped` without running the function.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        with self._lock:
            if self._stopped:
                raise WriterStopped
            self._queue.put(_Task(kind, function, args, kwargs, loop, future))
        return await future

    def stop(self) -> None:
        """Finish the submitted functions, and end the thread."""
        with self._lock:  # so that no task is queued after the stop marker
            self._stopped = True
            self._queue.put(None)
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout=10)

    # --- methods of the writer thread ---------------------------------------------------------------------

    def _serve(self) -> None:
        conn: Connection | None = None
        going = True
        while going:
            tasks, going = self._next()
            if not tasks:
                continue
            began = monotonic()
            try:
                if conn is None or conn.closed or conn.invalidated:
                    conn = self._connect()
                self._perform(conn, tasks)
                if self._db.dialect.has_server:
                    conn.close()  # only the pool notices that the server has closed an idle connection
            except BaseException as error:  # noqa: BLE001 - pass any error to the callers, and keep the thread alive
                for task in tasks:
                    _answer(task, None, error)
                if conn is not None:
                    _discard(conn)
                conn = None
            if not self._db.dialect.has_server and tasks[0].kind is not AccessMode.READ:
                self._yield_to_writers(began)
        if conn is not None:
            conn.close()

    def _yield_to_writers(self, began: float) -> None:
        """Pause if the latest writes have left the lock free for too little of the time."""
        now = monotonic()
        due = max(self._pause_until, began) + (now - began) / MAX_LOCKED_SHARE
        self._pause_until = min(due, now + MAX_PAUSE_S)
        if self._pause_until - now >= MIN_PAUSE_S:
            sleep(self._pause_until - now)

    def _next(self) -> tuple[list[_Task], bool]:
        """Return the next batch of tasks, and whether to keep running. A batch that starts with a read has one task."""
        first = self._queue.get()
        if first is None:
            return [], False
        tasks = [first]
        most = MAX_TOGETHER if not self._db.dialect.has_server and first.kind is not AccessMode.READ else 1
        while len(tasks) < most:
            try:
                following = self._queue.get_nowait()
            except queue.Empty:
                break
            if following is None:
                return tasks, False
            tasks.append(following)
        return tasks, True

    def _perform(self, conn: Connection, tasks: list[_Task]) -> None:
        # Don't take the write lock up front if none of these tasks is certain to write (C7).
        if len(tasks) == 1 or all(task.kind is not AccessMode.WRITE for task in tasks):
            for task in tasks:
                _answer(task, *self._try(conn, task))
            return
        done: list[tuple[_Task, Any, BaseException | None]] = []
        with self._db.transaction(conn):
            for task in tasks:
                conn.exec_driver_sql("SAVEPOINT rowlock_task")
                result, error = self._try(conn, task)
                if error is not None:
                    conn.exec_driver_sql("ROLLBACK TO rowlock_task")
                done.append((task, result, error))
                conn.exec_driver_sql("RELEASE rowlock_task")
        for each in done:  # report results only after the commit
            _answer(*each)

    def _try(self, conn: Connection, task: _Task) -> tuple[Any, Exception | None]:
        try:
            return self._call(conn, task), None
        except Exception as error:  # noqa: BLE001 - re-raised in the caller
            return None, error

    def _call(self, conn: Connection, task: _Task) -> Any:
        try:
            return task.function(conn, self._db, *task.args, **task.kwargs)
        except Exception as error:
            blame_version(conn, self._db, error)
            raise


def _answer(task: _Task, result: Any, error: BaseException | None) -> None:
    with suppress(RuntimeError):  # the caller's loop is closed, so nobody waits any more
        task.loop.call_soon_threadsafe(_deliver, task.future, result, error)


def _deliver(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)


def _discard(conn: Connection) -> None:
    with suppress(Exception):  # the connection is discarded anyway
        conn.invalidate()
        conn.close()
