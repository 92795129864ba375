"""The part of a database that statements need: its dialect, its clock, and transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime
from typing import Any, Concatenate, ParamSpec, TypeVar

from sqlalchemy import text
from sqlalchemy.engine import URL, Connection

from rowlock.store.dialects import dialect_for
from rowlock.store.dialects.base import Dialect
from rowlock.store.notify_throttle import NotifyThrottle
from rowlock.store.types import SYSTEM, Clock

D = TypeVar("D", bound="Db")
P = ParamSpec("P")
T = TypeVar("T")


class Db:
    """A database by name, without connections. `Database` adds those.

    Arguments: `wait_ms` how long one of Rowlock's own statements waits for a lock; `pooler` whether a transaction
    pooler stands in between, so that the next transaction may be in another session. Raises `UnsupportedDatabase`.
    """

    def __init__(
        self, name: str, url: URL, *, clock: Clock = SYSTEM, wait_ms: int = 2_000, pooler: bool = False
    ) -> None:
        self.name = name
        self.url = url
        self.schema: str | None = None
        """The schema of Rowlock's tables, set before the first connection. None: where the session finds them."""
        self.build_checked = False
        """Whether a connection has shown that the tables aren't those of an earlier build."""
        self.clock = clock
        self.wait_ms = wait_ms
        self.pooler = pooler
        """Whether the next transaction may be in another session. Without the setting, the first connection tells."""
        self.pooler_declared = pooler
        """Whether the settings name a transaction pooler. One that was only found may keep a client in its session."""
        self.payload_schemas: dict[str, str] = {}
        """The schemas of payloads that are known to be committed, by fingerprint."""
        self.saves_schemas = True
        """False in a test case that is one transaction: it only caches them, since other cases would wait for a row."""
        self.save_schemas_after = 0.0
        """Until then (monotonic), enqueues don't try to store a schema, because the last try failed."""
        self.dialect: Dialect = dialect_for(url)
        """Chosen by the URL at first. From the first connection on, the server's own version text decides."""
        self.version_sets: dict[str, datetime] = {}
        """When each version set was last found in the database, by its id."""
        self.skip_wait_lists_until: dict[str, float] = {}
        """Polls of these queues don't read wait lists until then (monotonic), because the last one found none."""
        self.skip_limit_lock_until = 0.0
        """Claims don't wait for the limit lock until then (monotonic), because the last wait timed out."""
        self.trusted_from = 0.0
        """Connections that were made before this moment (monotonic) are closed, not used: one of their time failed."""
        self.notify = False
        """The setting `database.<name>.notify`."""
        self.notify_throttle = NotifyThrottle()

    @property
    def has_signals(self) -> bool:
        """Whether processes tell each other of new jobs here. Through a transaction pooler, nobody could listen."""
        return self.notify and self.dialect.has_signals and not self.pooler

    @property
    def has_connect_listeners(self) -> bool:
        """Whether the application's engine sets up its connections in event listeners."""
        return False

    @contextmanager
    def transaction(self, conn: Connection) -> Generator[None]:
        """Run several statements as one, on a connection of Rowlock's own. Within another one it adds nothing."""
        if self.in_transaction(conn):
            yield
            return
        if self.pooler:
            self.dialect.begin_pooled(conn, self.wait_ms)
        else:
            conn.exec_driver_sql(self.dialect.begin)
        conn.info["rowlock_transaction"] = True
        try:
            yield
            conn.exec_driver_sql("COMMIT")
        except asyncio.CancelledError:
            raise  # the connection is closed; to roll back might wait for the answer that was not waited for
        except BaseException:
            if not conn.invalidated and not conn.closed:
                rollback(conn)
            raise
        finally:
            if not conn.invalidated and not conn.closed:
                conn.info.pop("rowlock_transaction", None)

    @contextmanager
    def snapshot(self, conn: Connection) -> Generator[None]:
        """Let all reads of the block see the same moment. Within another transaction it adds nothing."""
        if self.in_transaction(conn):
            yield
            return
        for statement in self.dialect.begin_snapshot:
            conn.exec_driver_sql(statement)
        try:
            yield
        except Exception:  # after anything else, `Database` closes the connection
            if not conn.invalidated:
                rollback(conn)
            raise
        conn.exec_driver_sql("COMMIT")

    def take_limit_lock(self, conn: Connection) -> None:
        """Take the lock of `limit_lock` in a caller's transaction, until the caller ends that."""
        self.dialect.take_limit_lock(conn, self)

    def limit_lock(self, conn: Connection) -> AbstractContextManager[None]:
        """Begin the transaction that judges locks and limits. No two workers have it at the same time."""
        return self.dialect.limit_lock(conn, self)

    def in_transaction(self, conn: Connection) -> bool:
        """Return whether `transaction` is open on this connection."""
        return bool(conn.info.get("rowlock_transaction"))

    def now_params(self) -> dict[str, Any]:
        """Return the parameter `rl_now` that a bound clock's statements need; nothing for the database's own clock."""
        if self.clock.bound is None and not self.dialect.one_writer:
            return {}
        return {"rl_now": self.dialect.to_db(self.clock.host_now())}


def in_snapshot(read: Callable[Concatenate[Connection, D, P], T]) -> Callable[Concatenate[Connection, D, P], T]:
    """Wrap a store function with several reads, so that they see the same moment. Not for a caller's connection."""

    def wrapped(conn: Connection, db: D, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with db.snapshot(conn):
            return read(conn, db, *args, **kwargs)

    return wrapped


def database_now(conn: Connection, db: Db) -> datetime:
    """Return now by the clock of all workers: the database's, or the test's. Also on a caller's connection."""
    if db.clock.bound is not None:
        return db.clock.bound()
    value = conn.execute(text(f"SELECT {db.dialect.callers_now(db)}"), db.now_params()).scalar_one()
    now = db.dialect.from_db(value)
    assert now is not None
    return now


def rollback(conn: Connection) -> None:
    """End an explicit transaction. A connection that can't even do that is thrown away."""
    try:
        conn.exec_driver_sql("ROLLBACK")
    except Exception:  # noqa: BLE001 - whatever keeps it from ending, it must not be used again
        conn.invalidate()
