"""Set the priority of pending jobs."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, override

from sqlalchemy import ColumnElement, column
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import DEBOUNCED
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import Change
from rowlock.store.admin.requeue import ChosenJob, Holders, Requeued
from rowlock.store.admin.update import DEBOUNCED_REFUSAL
from rowlock.store.connections.database import Database
from rowlock.store.jobs.transitions import UPDATE


@dataclass
class Prioritize(Change):
    """A change of `priority` alone.

    A parked job stays on its wait list, which claims read by priority, too. Taking it off would make workers park a
    whole backlog again. Ordered jobs keep their order, because a claim decides that by id.
    """

    action: ClassVar[Action] = Action.PRIORITIZE
    done: ClassVar[str] = "prioritized"
    transitions = (UPDATE,)
    states = UPDATE.sources
    takes_keys: ClassVar[bool] = False

    db: Database
    priority: int

    @override
    def extra_conditions(self) -> list[ColumnElement[bool]]:
        # Otherwise a repeated call with a limit would select the same jobs again.
        return [column("priority") != self.priority]

    @override
    def refusal(self, row: Any) -> str | None:
        return DEBOUNCED_REFUSAL if row.hold in DEBOUNCED else super().refusal(row)

    @override
    def apply(self, conn: Connection, rows: Sequence[ChosenJob], holders: Holders, *, dry_run: bool) -> Requeued:
        ids = [row.id for row in rows]
        if not dry_run:
            UPDATE.apply(conn, self.db, ids, priority=self.priority)
        return Requeued(ids, {}, {})
