"""Plan what a sweep would do, for `rowlock retention`. This only reads."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from rowlock.features.retention.reports import MinimumRetention, RetentionPlan
from rowlock.features.retention.sql import count_due, next_due
from rowlock.features.retention.sweep_lease import peek
from rowlock.features.retention.tables import SweptTable
from rowlock.model.error_text import error_class
from rowlock.store.driver_errors import is_outage
from rowlock.store.sql_context import SqlContext


def plan(
    conn: Connection,
    db: SqlContext,
    subjects: Sequence[tuple[SweptTable, MinimumRetention | None]],
    every: timedelta,
    *,
    dry_run: bool,
) -> list[RetentionPlan]:
    """Return a plan for each declared table of this database. With `dry_run`, count the rows that are due."""
    next_at = peek(conn, db, every)[1]
    found: list[RetentionPlan] = []
    for subject, floor in subjects:
        kept = subject.window is None
        due, later, error = (None, None, None) if kept or not dry_run else _counted(conn, db, subject)
        planned = RetentionPlan(
            database=db.name,
            table=subject.name,
            kind=subject.lifecycle.kind,
            column=None if subject.time is None else f"{subject.time.name}",  # a plain str, not a subclass
            declared=subject.declared,
            window=subject.window,
            at_least=None if floor is None else floor.at_least,
            who=None if floor is None else floor.who,
            archive=None if subject.archive is None else subject.archive.table.fullname,
            violation=subject.violation,
            next_at=None if kept else next_at,
            due=due,
            oldest_goes_at=later,
            error=error,
        )
        found.append(planned)
    return found


def _counted(conn: Connection, db: SqlContext, subject: SweptTable) -> tuple[int | None, datetime | None, str | None]:
    try:
        return count_due(conn, db, subject), _expires_at(subject, next_due(conn, db, subject)), None
    except Exception as error:
        if isinstance(error, DBAPIError) and is_outage(db, error):
            raise
        # This includes errors of a custom column type that can't read a value.
        return None, None, f"it can't be read: {error_class(error)}"


def _expires_at(subject: SweptTable, at: Any) -> datetime | None:
    if not isinstance(at, datetime) or subject.window is None:
        return None
    try:
        return (at.replace(tzinfo=UTC) if at.tzinfo is None else at.astimezone(UTC)) + subject.window
    except OverflowError:
        return None
