"""A sweep's progress in one table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy.exc import IntegrityError

from rowlock.features.retention.failures import TableFailed, root_of
from rowlock.features.retention.pace import ChunkSize
from rowlock.features.retention.sql import Cursor
from rowlock.features.retention.table_health import TableHealth
from rowlock.features.retention.tables import SweptTable

MAX_REFUSED = 20


class Scan:
    """A sweep's cursor, counters and errors for one entry of a table's `SweptTable.branches`."""

    def __init__(self, subject: SweptTable, branch: int, position: Mapping[str, Any]) -> None:
        self.subject = subject
        self.branch = branch
        self.name = f"{subject.name}#{branch}"
        at = position.get(self.name)
        self.after = None if at is None else Cursor(at, None)
        self.chunk = ChunkSize()
        self.has_begun = False
        self.ended = False
        self.given_up_at: datetime | None = None
        self.swept = 0
        self.skipped = 0
        self.referenced = 0
        """How many of the skipped rows stay because other rows refer to them."""
        self.kept_by: set[str] = set()
        """The tables that were seen to refer to those."""
        self.errors: Counter[str] = Counter()
        self.lasting_error: str | None = None
        """The latest of the errors that won't pass by themselves."""
        self._refused = 0
        """The number of consecutive rows that failed, not counting constraint violations."""

    def count_deletion(self, gone: int, *, tried: int) -> None:
        """Count the rows of one commit. They stay in the report even if the rest of their batch fails."""
        self.swept += gone
        self.skipped += tried - gone
        if gone:
            self._refused = 0

    def count_referenced(self, rows: int) -> None:
        """Count rows that stay because other rows refer to them."""
        self.skipped += rows
        self.referenced += rows

    def count_failure(self, error: BaseException) -> None:
        """Count a row that can't be deleted. Raise `TableFailed` after too many consecutive failures."""
        self.skipped += 1
        self._refused += not isinstance(root_of(error), IntegrityError)
        if self._refused > MAX_REFUSED:
            raise TableFailed from error

    def record_error(self, what: str, *, is_lasting: bool = True) -> None:
        """Add an error to the report. `what` continues a sentence that begins with the table."""
        self.errors[what] += 1
        if is_lasting:
            self.lasting_error = what


def health_after(before: TableHealth, scans: Sequence[Scan], now: datetime) -> TableHealth:
    """Return a table's health after its scans. A problem stays until a sweep reaches the table's end without one."""
    deleted_at = now if any(scan.swept and scan.subject.is_users for scan in scans) else before.deleted_at
    failed = next((scan for scan in scans if scan.errors), None)
    if failed is not None:
        what = failed.lasting_error or next(iter(failed.errors))
        needs_attention = failed.lasting_error is not None or before.problem is not None
        return TableHealth(deleted_at, f"The table {what}.", needs_attention, failed.given_up_at)
    if scans and all(scan.ended for scan in scans):
        return TableHealth(deleted_at)
    return TableHealth(deleted_at, before.problem, before.needs_attention, before.given_up_at)
