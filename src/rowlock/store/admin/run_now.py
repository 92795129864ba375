"""Make scheduled and retrying jobs due now."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from sqlalchemy import ColumnElement, column
from sqlalchemy.engine import Connection
from typing_extensions import override

from rowlock.model.settlement import State
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Change
from rowlock.store.admin.requeue import ChosenJob, Holders, Requeued
from rowlock.store.db import database_now
from rowlock.store.operation import Operation, Step
from rowlock.store.types import UNPARK, uncached
from rowlock.store.utc_datetime import Instant


class RunNow(Change):
    """A change that moves `run_at` to now. Jobs that are due already keep their position in the queue."""

    action: ClassVar[Action] = Action.RUN_NOW
    done: ClassVar[str] = "made due"
    states = (State.PENDING,)
    takes_keys: ClassVar[bool] = False

    @override
    def begin(self) -> Operation[None]:
        self._now = yield Step(lambda conn: database_now(conn, self.db))

    @override
    def among(self) -> list[ColumnElement[bool]]:
        return [column("run_at", Instant) > self._now]

    @override
    def why_not(self, row: Any) -> str | None:
        if row.state == State.PENDING and row.is_deferred:
            return "it is ending, so its handler doesn't run again."
        if row.state == State.PENDING and self.db.dialect.from_db(row.run_at) <= self._now:
            explain = self.db.command_hint("jobs", "explain", row.id)
            return f"it is already due. {explain} shows what it is waiting for."
        return super().why_not(row)

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], held: Holders, *, dry_run: bool) -> Requeued:
        ids, dialect = [row.id for row in rows], self.db.dialect
        if ids and not dry_run:
            statement = dialect.update_jobs(f"run_at = :now, {UNPARK}", ids, State.PENDING)
            conn.execute(uncached(statement), {"now": dialect.to_db(self._now)})
            for feature in self.db.features:
                feature.after_run_now(conn, self.db, ids)
        return Requeued(ids, {}, {})
