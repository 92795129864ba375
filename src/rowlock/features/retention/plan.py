"""Plan what a sweep would do, for `rowlock retention`. This only reads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from rowlock.features.retention.archive_columns import live_columns, plan_copies
from rowlock.features.retention.failures import describe
from rowlock.features.retention.reports import MinimumRetention, RetentionPlan
from rowlock.features.retention.sql import count_due, count_referenced, next_due
from rowlock.features.retention.sweep_lease import peek
from rowlock.features.retention.tables import SweptTable, with_references
from rowlock.features.retention.time_zone_margin import Margins
from rowlock.store.connections.database import Database
from rowlock.store.dialects.time_zones import aware


def plan(
    db: Database,
    databases: Mapping[str, Database],
    subjects: Sequence[tuple[SweptTable, MinimumRetention | None]],
    every: timedelta,
    *,
    dry_run: bool,
) -> list[RetentionPlan]:
    """Return a plan for each declared table of this database. With `dry_run`, count the rows that are due."""
    next_at = db.run(peek, every)[1]
    margins = Margins(db, [subject for subject, _ in subjects], databases)
    found: list[RetentionPlan] = []
    for subject, floor in subjects:
        kept = subject.window is None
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
        )
        found.append(planned if kept else _with_table_data(databases, planned, subject, margins, dry_run=dry_run))
    return found


def _with_table_data(
    databases: Mapping[str, Database], planned: RetentionPlan, subject: SweptTable, margins: Margins, *, dry_run: bool
) -> RetentionPlan:
    """Add the table's margin, and with `dry_run` its due rows. If the table can't be swept, add the error."""
    try:
        if subject.is_users:
            subject = margins.add_to(subject)
            planned = replace(planned, margin=subject.margin)
        return _with_dry_run(databases, planned, subject) if dry_run else planned
    except Exception as error:  # noqa: BLE001 - a custom column type can raise anything on a value that it can't read
        return replace(planned, error=f"it can't be swept, because {describe(databases[subject.database], error)}")


def _with_dry_run(databases: Mapping[str, Database], planned: RetentionPlan, subject: SweptTable) -> RetentionPlan:
    db = databases[subject.database]
    if subject.archive is not None:
        targets = databases[subject.archive.database].run(live_columns, subject.archive.table)
        plan_copies(subject, db.run(live_columns, subject.table), targets)  # raises if a column is missing
    if subject.is_users:
        subject = db.run(with_references, subject)
    referenced = db.run(count_referenced, subject)
    return replace(
        planned,
        due=max(0, db.run(count_due, subject) - referenced),
        referenced=referenced,
        kept_by=tuple(dict.fromkeys(str(keeper.table) for keeper in subject.references.keepers)),
        cascades_to=tuple(map(str, subject.references.reached)),
        oldest_goes_at=_expires_at(subject, aware(db.run(next_due, subject))),
    )


def _expires_at(subject: SweptTable, at: datetime | None) -> datetime | None:
    if at is None or subject.window is None:
        return None
    try:
        return at + subject.window + subject.margin
    except OverflowError:
        return None
