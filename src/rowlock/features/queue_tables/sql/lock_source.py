"""The operations that a lock session needs on a table: implemented for row locks and advisory locks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from sqlalchemy.engine import Connection

from rowlock.features.queue_tables.sql.table_queue import TableQueue
from rowlock.store.protocols import RecordSource
from rowlock.store.sql_context import SqlContext
from rowlock.store.types import Claimed, MovedJob


class LockSource(RecordSource, Protocol):
    """A table whose records are locked and settled on the same connection."""

    queue: TableQueue

    @property
    def counted(self) -> int:
        """How much a claim increments `attempt`. It is 0 with row locks, where the settlement increments it."""
        ...

    def relock(self, conn: Connection, db: SqlContext, records: Sequence[Claimed], *, wait: bool = False) -> set[Any]:
        """Lock released records again. Return the ids that no other worker has claimed since."""
        ...

    def count_start(self, conn: Connection, db: SqlContext, id_: Any, /) -> bool:
        """Count the attempt of a claimed crash suspect. Return False if it can't start."""
        ...

    def refuse(self, id_: Any, seconds: float) -> None:
        """Skip a row for a while, for example because the table rejected its update."""
        ...

    def fail_exhausted(self, conn: Connection, db: SqlContext, limit: int) -> list[MovedJob]:
        """Move records without attempts left to the dead letter."""
        ...
