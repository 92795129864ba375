"""The operations that a worker needs on a table's records. One class implements them for each way to hold a record."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from sqlalchemy.engine import Connection

from rowlock.model.settlement import Settlement
from rowlock.store.db import SqlContext
from rowlock.store.types import Claimed, LeaseRef, Peek, Renewal, SettleResult


class RecordSource(Protocol):
    """A table that a worker claims records from, and settles them in."""

    def peek(self, conn: Connection, db: SqlContext) -> Peek:
        """Return whether something is due, with one read and without a lock."""
        ...

    def claim(self, conn: Connection, db: SqlContext, limit: int, skip: Skip) -> list[Claimed]:
        """Claim at most `limit` due records, and none of `skip`."""
        ...

    def settle(self, conn: Connection, db: SqlContext, settlements: Sequence[Settlement]) -> list[SettleResult]:
        """Write settlements, and return an answer for each."""
        ...


class PooledSource(RecordSource, Protocol):
    """Any connection can settle the records. A lease holds them, or on SQLite this process does."""

    def settle(
        self, conn: Connection, db: SqlContext, settlements: Sequence[Settlement], *, repeated: bool = False
    ) -> list[SettleResult]:
        """Write settlements, and return an answer for each. Don't wait for locked rows.

        `repeated` says that an earlier try got no answer. If it took effect, this one must recognise it.
        """
        ...

    def settle_one(
        self, conn: Connection, db: SqlContext, settlement: Settlement, *, repeated: bool = False
    ) -> SettleResult:
        """Write one settlement. If somebody has the row locked, wait for it."""
        ...


class LeaseSource(PooledSource, Protocol):
    """Leases hold the records."""

    def renew(self, conn: Connection, db: SqlContext, holds: Sequence[LeaseRef]) -> Renewal:
        """Extend all leases that are still valid. Don't wait for locked rows."""
        ...

    def renew_one(self, conn: Connection, db: SqlContext, hold: LeaseRef) -> bool:
        """Extend one lease, and wait for its row. Return False if the lease is lost."""
        ...

    def verify_holds(self, conn: Connection, db: SqlContext, pairs: Sequence[tuple[Any, str]]) -> set[Any]:
        """Return the ids, of pairs of id and token, whose lease is lost."""
        ...


Values = tuple[Any, ...]
"""The values of some columns of a row."""


@dataclass(slots=True)
class Skip:
    """The rows that a claim passes over: by their ids, and by their values in each lane of the table."""

    ids: set[Any] = field(default_factory=set[Any])
    lanes: list[set[Values]] = field(default_factory=list[set[Values]])
    suspects: int | None = None
    """How many rows may be taken whose last attempt never ended. None for any number."""
    limited: bool = False
    """Whether to look for records with a lock or a limit, too."""

    def copy(self, lanes: int) -> Skip:
        """Return a copy that one claim can add to."""
        there = [set(values) for values in self.lanes]
        return Skip(set(self.ids), there + [set[Values]() for _ in range(lanes - len(there))], self.suspects)


NO_CAP = 2**31 - 1
"""The `max_attempts` of a record that can be tried any number of times."""
