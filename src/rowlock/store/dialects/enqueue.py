"""Insert jobs and look up their keys: `dialect.enqueue`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

from sqlalchemy.engine import Connection

from rowlock.store.types import (
    Found,
    Inserted,
    Row,
)

if TYPE_CHECKING:
    from rowlock.store.types import DialectContext


class EnqueueHooks(ABC):
    """The hooks for enqueueing."""

    @abstractmethod
    def insert(self, conn: Connection, db: DialectContext, rows: Sequence[Row]) -> list[Inserted]:
        """Insert job rows, except those whose key is taken. Return the new ones, each with its nonce."""

    @abstractmethod
    def find_active(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        """Return the pending and running records of these jobs and keys. Reads without a lock."""

    @abstractmethod
    def find_recent(
        self, conn: Connection, db: DialectContext, jobs: Sequence[str], keys: Sequence[str], window_ms: int
    ) -> Found:
        """Return the last succeeded record of each of these keys, if it is younger than the window."""

    def is_blind(self, conn: Connection) -> bool:
        """Return whether a caller's transaction doesn't see the records that others commit meanwhile."""
        return False

    def is_autocommit(self, conn: Connection) -> bool:
        """Return whether each statement on a caller's connection is a transaction of its own."""
        raw: Any = conn.connection.dbapi_connection
        return conn.dialect.detect_autocommit_setting(raw)

    checks_keys_on_own_connection: ClassVar[bool] = False
    """A caller's snapshot can be blind to committed records here, so keys are looked up on a connection of
    Rowlock's own before a caller's transaction is touched (`find_active_waiting`)."""

    def reserve_keys(self, conn: Connection, db: DialectContext, job: str, keys: Sequence[str]) -> None:  # noqa: B027 - most need none
        """Wait, up to a limit, for uncommitted enqueues of these keys, before a caller's transaction inserts them.

        Raises `EnqueueBusy`. The transaction stays usable.
        """

    def find_active_waiting(
        self, conn: Connection, db: DialectContext, jobs: Sequence[str], keys: Sequence[str]
    ) -> Found:
        """Wait, up to a limit, for uncommitted enqueues, then `find_active`. On a connection of Rowlock's own."""
        return self.find_active(conn, jobs, keys)

    def find_active_nowait(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found | None:
        """Return `find_active` without waiting, or None if an enqueue of one of the keys isn't committed yet."""
        return self.find_active(conn, jobs, keys)

    def find_own(self, conn: Connection, jobs: Sequence[str], keys: Sequence[str]) -> Found:
        """Return the records that the caller's own transaction made. Waits for nobody, at any isolation level."""
        return self.find_active(conn, jobs, keys)

    @contextmanager
    def needs_key_lock(self, conn: Connection, db: DialectContext, job: str, keys: Sequence[str]) -> Generator[None]:
        """Let only one caller at a time look for one of these keys and insert it.

        A connection of Rowlock's own holds the lock. Raises `EnqueueBusy`.
        """
        yield

    def place(self, conn: Connection, db: DialectContext) -> object:
        """Return a value that changes if a caller's session leads to other tables than before. One cheap read."""
        return None
