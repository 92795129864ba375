"""Change when a pending job is due, or its priority."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, ClassVar

from sqlalchemy.engine import Connection
from typing_extensions import override

from rowlock.errors import InvalidState
from rowlock.model.settlement import State
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Change
from rowlock.store.admin.requeue import ChosenJob, Holders, Requeued
from rowlock.store.database import Database
from rowlock.store.db import database_now
from rowlock.store.dialects.base import fetch
from rowlock.store.types import UNPARK, uncached


@dataclass
class Update(Change):
    """A change of one job's `run_at` and `priority`. None keeps a value.

    Every claim checks `run_at` under the row's lock, so it never starts a job that has just been postponed.
    """

    action: ClassVar[Action] = Action.UPDATE
    done: ClassVar[str] = "updated"
    states = (State.PENDING,)
    takes_keys: ClassVar[bool] = False

    db: Database
    run_at: datetime | None = None
    delay_ms: int | None = None
    priority: int | None = None

    @override
    def why_not(self, row: Any) -> str | None:
        return super().why_not(row) or ("it is ending, so its handler doesn't run again." if row.is_deferred else None)

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], held: Holders, *, dry_run: bool) -> Requeued:
        ids, dialect = [row.id for row in rows], self.db.dialect
        if ids:
            now = database_now(conn, self.db)
            run_at = self.run_at if self.delay_ms is None else now + timedelta(milliseconds=self.delay_ms)
            if why := self._refusal(conn, ids[0], run_at, now):
                raise InvalidState(f"Job {ids[0]} can't be updated, because {why}")
            # As in an enqueue, a time in the past means now. Otherwise the job would seem to have waited since then.
            new = {"run_at": run_at and dialect.to_db(max(run_at, now)), "priority": self.priority}
            values = {name: value for name, value in new.items() if value is not None}
            assignments = ", ".join([*(f"{name} = :{name}" for name in values), UNPARK])
            conn.execute(uncached(dialect.update_jobs(assignments, ids, State.PENDING)), values)
        return Requeued(ids, {}, {})

    def _refusal(self, conn: Connection, id: int, run_at: datetime | None, now: datetime) -> str | None:
        dialect = self.db.dialect
        # A locking read sees the current row, also in a caller's older snapshot.
        [job] = fetch(
            conn, uncached(f"{dialect.select_jobs('hold, expires_at', [id], 'pending')} {dialect.skip_locked()}")
        )
        if job.hold is not None:
            return "it is debounced, and the next call would undo the change. Cancel it, or enqueue it again."
        if run_at is None:
            return None
        if any(feature.explain_wait(conn, id, now) for feature in self.db.features):
            return "it is waiting in a step, which decides when it runs. You can change only its priority."
        if (expires_at := dialect.from_db(job.expires_at)) is not None and expires_at <= run_at:
            return f"it expires at {expires_at:%Y-%m-%d %H:%M:%S} UTC. Choose an earlier time."
        return None
