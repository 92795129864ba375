"""Replay the blocked jobs that this application can now run."""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, override

from sqlalchemy import ColumnElement, column
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import ErrorCategory
from rowlock.model.jobs.job_options import MAX_ATTEMPTS
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Change
from rowlock.store.admin.requeue import ChosenJob, Holders, Requeue, Requeued
from rowlock.store.connections.database import Database
from rowlock.store.jobs.transitions import UNBLOCK
from rowlock.store.types.versions import JobVersion, KnownJob

_CATEGORIES = (ErrorCategory.UNKNOWN_JOB, ErrorCategory.SCHEMA_MISMATCH, ErrorCategory.INVALID_POLICY)


type KnownVersions = Mapping[JobVersion, KnownJob]


def own_jobs(versions: KnownVersions) -> set[str]:
    """Return the names of the jobs that this application runs."""
    return {version.job for version, known in versions.items() if known.runs}


class ReplayRunnable(Change):
    """A change that makes blocked jobs pending and due now, keeping their attempt counts."""

    action: ClassVar[Action] = Action.REPLAY
    done: ClassVar[str] = "replayed as runnable"
    transitions = (UNBLOCK,)
    states = UNBLOCK.sources

    def __init__(self, db: Database, versions: KnownVersions) -> None:
        super().__init__(db)
        self._versions = versions

    @override
    def extra_conditions(self) -> list[ColumnElement[bool]]:
        return [column("error_category").in_([each.value for each in _CATEGORIES])]

    @override
    def refusal(self, row: Any) -> str | None:
        return why_not_runnable(self._versions, row, row.error_category, row.timeout_ms)

    @override
    def names(self, row: Any) -> tuple[str, ...]:
        return self._versions[JobVersion(row.job, row.fingerprint)].names

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], holders: Holders, *, dry_run: bool) -> Requeued:
        return Requeue(self.db, holders, dry_run=dry_run).run(conn, rows)


def why_not_runnable(versions: KnownVersions, row: Any, category: str | None, timeout_ms: int) -> str | None:
    """Return why this application can't run the job, or None if it can. `row` can also be a `JobRecord`."""
    if why := UNBLOCK.refusal(row):
        return why
    if category not in _CATEGORIES:
        return f"it is blocked as {category}, which a deploy can't fix. Use a plain replay, or purge it."
    known = versions.get(JobVersion(row.job, row.fingerprint))
    if known is None:
        what = "with its signature" if any(each.job == row.job for each in versions) else "at all"
        return f"this program doesn't know job {row.job!r} {what}. Deploy a program that does, or purge the job."
    if not (1 <= row.max_attempts <= MAX_ATTEMPTS and 1 <= timeout_ms <= known.timeout_max_ms):
        return f"its stored limits (max_attempts {row.max_attempts}, timeout {timeout_ms} ms) are out of bounds"
    if known.lease_ms is not None and known.lease_ms <= timeout_ms:
        return f"its lease of {known.lease_ms} ms doesn't cover its stored timeout of {timeout_ms} ms"
    return None
