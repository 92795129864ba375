"""Forcing the order of two steps, with a second session that holds a lock and a way to detect its waiters.

with Blocker(database) as blocker:
    blocker.lock_row("rowlock_job", id=1)
    late = in_background(lambda: settle(...))
    wait_for_waiters(database)              # the settlement is at the row now, and waits
    blocker.execute("UPDATE rowlock_job SET token = 'other' WHERE id = 1")
    blocker.commit()                        # or rollback(), or nothing changed and commit(): it only locked
    assert late.result(5) == ...
"""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from typing import Self

import sqlalchemy as sa

from support import busy
from support.databases import Database
from support.waiting import BOUND, wait_until


def patient(database: Database, **job: object) -> dict[str, object]:
    """Return settings under which only the test ends a wait for a lock, because the timeout is longer than `BOUND`."""
    return {"database": {"default": {"url": database.url}}, "job": {"lock_wait_ms": 60_000, **job}}


class Blocker:
    """A separate session with an open transaction, rolled back when the `with` block ends."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._sqlite = database.dialect == "sqlite"
        if self._sqlite:
            busy.watch()
        options = {"connect_args": {"isolation_level": None}} if self._sqlite else {}
        self._engine = sa.create_engine(database.sync_url, poolclass=sa.NullPool, **options)
        self._connection = self._engine.connect()
        self._open = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.rollback()
        self._connection.close()
        self._engine.dispose()

    def begin(self) -> None:
        """Begin the transaction. On SQLite, this takes the write lock."""
        if self._sqlite and not self._open:
            self._connection.exec_driver_sql("BEGIN IMMEDIATE")
        self._open = True

    def lock_row(self, table: str, **key: object) -> sa.Row:
        """Lock and return the row with these column values, like an operator's SELECT … FOR UPDATE."""
        where = " AND ".join(f"{column} = :{column}" for column in key)
        return self.execute(f"SELECT * FROM {table} WHERE {where}{'' if self._sqlite else ' FOR UPDATE'}", **key)[0]

    def execute(self, sql: str, **values: object) -> list[sa.Row]:
        """Execute a statement in the transaction."""
        self.begin()
        result = self._connection.execute(sa.text(sql), values)
        return list(result) if result.returns_rows else []

    def commit(self) -> None:
        self._end("COMMIT")

    def rollback(self) -> None:
        self._end("ROLLBACK")

    def _end(self, how: str) -> None:
        if not self._open:
            return
        self._open = False
        if self._sqlite:
            self._connection.exec_driver_sql(how)
        # End SQLAlchemy's transaction too. On SQLite, the driver has nothing left to do.
        self._connection.commit() if how == "COMMIT" else self._connection.rollback()


def wait_for_waiters(database: Database, count: int = 1, timeout: float = BOUND) -> None:
    """Wait until `count` sessions are waiting for a lock in this database.

    On PostgreSQL, this reads pg_stat_activity. On MariaDB, it counts waits for InnoDB's locks, GET_LOCK and DDL.
    On SQLite, it counts this process's running writes, so create the Blocker and take its lock before they begin.
    """
    wait_until(
        lambda: database.waiting() >= count,
        timeout,
        lambda: f"{count} waiting sessions; there are: {database.sessions()}",
    )


def each_gap() -> Iterator[Callable[[Callable[[], object]], AbstractContextManager[None]]]:
    """Yield a round for each statement that a block sends. In round n, a rival runs just before statement n.

    for racing in each_gap():
        with racing(lambda: move(id)):
            cancel(id)
    """
    sent = 0

    @contextmanager
    def racing(rival: Callable[[], object]) -> Iterator[None]:
        def before(*_: object) -> None:
            nonlocal sent
            sent += 1
            if sent == number:
                rival()

        sa.event.listen(sa.Engine, "before_cursor_execute", before)
        try:
            yield
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", before)

    for number in itertools.count(1):
        sent = 0
        yield racing
        if sent < number:
            assert number > 1, "the block has sent no statement"
            return


def in_background[T](function: Callable[[], T]) -> Future[T]:
    """Run the function on a new thread and return a future."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as failure:
            future.set_exception(failure)

    threading.Thread(target=run, name="in_background", daemon=True).start()
    return future
