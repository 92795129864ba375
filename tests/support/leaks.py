"""Detect threads, asyncio tasks, database sessions and locks that a test leaked."""

import asyncio
import gc
import threading
from collections.abc import Callable

import pytest
import sqlalchemy as sa

from support.databases import Database, SQLite
from support.waiting import TookTooLong, wait_until

GRACE = 10.0  # seconds; a busy server can be slow to notice a closed connection
IS_SQLALCHEMY_2_0 = sa.__version__.startswith("2.0.")


class LeakWatch:
    """A snapshot taken before a test. `findings()` lists the leaks afterwards."""

    def __init__(self, database: Database | None, patch: pytest.MonkeyPatch) -> None:
        self.database = database
        self.threads = set(threading.enumerate())
        self.tasks: list[str] = []
        # asyncio.run silently cancels leftover tasks, which would hide the leak.
        cancel_all = asyncio.runners._cancel_all_tasks

        def noting(loop: asyncio.AbstractEventLoop) -> None:
            self.tasks += [
                f"task {task.get_name()}: {task.get_coro()}" for task in asyncio.all_tasks(loop) if not task.done()
            ]
            cancel_all(loop)

        patch.setattr(asyncio.runners, "_cancel_all_tasks", noting)

    def findings(self) -> list[str]:
        found = list(self.tasks)
        found += _that_stays(self._new_threads)
        if self.database:
            # SQLAlchemy 2.0 doesn't close aiosqlite's cursor after a failed statement, so the file stays open for as
            # long as the exception lives.
            if not (isinstance(self.database, SQLite) and IS_SQLALCHEMY_2_0):
                if IS_SQLALCHEMY_2_0 and self.database.sessions():
                    gc.collect()  # it also forgets a new connection if a cancellation interrupts its own setup
                found += _that_stays(self.database.sessions)
            if isinstance(self.database, SQLite) and self.database.path.exists() and self.database.locked():
                found.append("the write lock of the SQLite file")
        return found

    def _new_threads(self) -> list[str]:
        new = set(threading.enumerate()) - self.threads
        return [f"thread {thread.name}" for thread in new if not _is_idle_in_anyio(thread)]


def _is_idle_in_anyio(thread: threading.Thread) -> bool:
    """Since AnyIO 4.17, one pool serves all event loops, and keeps an idle thread for ten seconds."""
    pool = getattr(thread, "pool", None)
    return thread in getattr(pool, "idle_workers", ())


def _that_stays(look: Callable[[], list[str]]) -> list[str]:
    try:
        wait_until(lambda: not look(), GRACE)
    except TookTooLong:
        return look()
    return []
