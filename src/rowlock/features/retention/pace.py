"""Pace a sweep by the time that its statements take, so that a faster database is swept faster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, TypeVar

from sqlalchemy.engine import Connection

from rowlock.store.connections.database import Database

T = TypeVar("T")

SHARE = 1 / 4
"""The share of the time during which a sweep's statements run."""
ROWS_PER_CLAIM = 3
"""A sweep doesn't pause until it has deleted this many rows for each job that its worker has claimed meanwhile.

A busy worker delays each of the sweep's statements, which would make the pauses longest while rows pile up fastest.
A job can leave three rows to sweep: itself, its result and its progress.
"""
MAX_PAUSE_S = 10.0
"""The longest pause within a sweep. The sweep's lease must outlast it and the next statement."""
MIN_CHUNK = 100
"""The number of rows in a table's first transaction."""
CHUNK_S = 0.5
"""Transactions get larger for as long as they stay below this time."""


class Pace:
    """The timer of a sweep's statements. `read` and `write` are store functions that run and time another one.

    A wait for a connection or for SQLite's write lock counts as a pause. `count_claims` returns how many jobs the
    worker has claimed in this database so far.
    """

    def __init__(self, count_claims: Callable[[], int]) -> None:
        self._count_claims = count_claims
        self._earlier_claims = count_claims()
        self._rows = 0
        self.worked_s = 0.0
        """The total time of the statements so far."""
        self._resume_at = monotonic()

    def read(self, conn: Connection, db: Database, function: Callable[..., T], *args: Any) -> T:
        """Run a store function that only reads."""
        began_at = monotonic()
        try:
            return function(conn, db, *args)
        finally:
            self._count_work(began_at)

    def write(self, conn: Connection, db: Database, function: Callable[..., T], *args: Any) -> T:
        """Run a store function in a transaction."""
        began_at = monotonic()
        try:
            with db.transaction(conn):
                began_at = monotonic()  # on SQLite, BEGIN has waited for the other writers
                return function(conn, db, *args)
        finally:
            self._count_work(began_at)

    def count_deletion(self, rows: int) -> None:
        """Count deleted rows, and drop the pause if the sweep is behind its worker."""
        self._rows += rows
        if rows and self.is_behind():
            self._resume_at = monotonic()

    def is_behind(self) -> bool:
        """Return whether the worker may be producing rows faster than the sweep deletes them."""
        return self._rows < ROWS_PER_CLAIM * (self._count_claims() - self._earlier_claims)

    def pause_s(self) -> float:
        """Return how long the sweep has to pause to keep to its share."""
        return max(0.0, self._resume_at - monotonic())

    async def pause(self, until: float) -> None:
        """Pause, but not beyond the monotonic time `until`. What is left of the pause is added to the next one."""
        await asyncio.sleep(min(self.pause_s(), MAX_PAUSE_S, until - monotonic()))

    def _count_work(self, began_at: float) -> None:
        took_s = monotonic() - began_at
        self.worked_s += took_s
        # A late start shortens the next pauses, but a long wait must not buy a long burst.
        self._resume_at = max(self._resume_at, began_at - CHUNK_S) + took_s / SHARE


def next_chunk(rows: int, took_s: float, max_rows: int) -> int:
    """Return the size of the next transaction, after one of `rows` rows.

    A transaction takes about ten round trips. With few rows in each, these would set a ceiling on the rate.
    """
    if took_s > CHUNK_S:
        return max(MIN_CHUNK, rows // 2)
    return min(max_rows, rows * 2) if took_s < CHUNK_S / 2 else rows
