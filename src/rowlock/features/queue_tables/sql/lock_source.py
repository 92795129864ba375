"""The operations that a lock session needs on a table: implemented for row locks and advisory locks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from sqlalchemy.engine import Connection

from rowlock.store.db import SqlContext
from rowlock.store.sessions.protocols import RecordSource
from rowlock.store.types import Claimed, Rescued


class LockSource(RecordSource, Protocol):
    """A table whose records are held by one connection's locks, which also has to settle them."""

    @property
    def counted(self) -> int:
        """By how much a claim raises the row's attempt. It is 0 with row locks, because there the settlement counts."""
        ...

    def regain(self, conn: Connection, db: SqlContext, records: Sequence[Claimed], *, wait: bool = False) -> set[Any]:
        """Lock records again that this worker let go. Return the ids of those that nobody has had since."""
        ...

    def crashes(self, conn: Connection, db: SqlContext, records: Sequence[Claimed]) -> Mapping[Any, int]:
        """Return how many earlier attempts of each had no end, if claims count them."""
        ...

    def refuse(self, id_: Any, seconds: float) -> None:
        """Skip a row for a while, because its table refuses to have it changed."""
        ...

    def bury_exhausted(self, conn: Connection, db: SqlContext, limit: int) -> list[Rescued]:
        """Move records without attempts left to the dead letter."""
        ...
