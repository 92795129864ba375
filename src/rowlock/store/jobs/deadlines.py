"""The deadline of a workflow, from `ctx.cancel_after`.

It is stored in `expires_at`, which a job no longer needs once it has begun its steps. So no claim takes an overdue job,
and the expirer finds it. A running job checks its deadline before each step. If that has passed, it snoozes,
so that the expirer finds it, too.

A bug must not start compensations. So a deadline never ends a job that is dead or blocked, or that waits for such a
descendant. An operator's replay starts the deadline anew.
"""

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import text
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.batched import batched
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs import sagas, transitions
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached

POSTPONEMENT = timedelta(days=1)
"""When to check a deadline again, if the job waits for a dead or blocked descendant."""


def is_overdue(conn: Connection, db: SqlContext, id: int) -> bool:
    """Return whether a job's deadline has passed, by the database's clock."""
    statement = f"SELECT 1 FROM rowlock_job WHERE id = :id AND expires_at <= {db.dialect.scan_now(db)}"
    return bool(fetch(conn, text(statement), {"id": id} | db.now_params()))


def enforce(conn: Connection, db: SqlContext, overdue: Collection[Any], now: datetime) -> list[Any]:
    """Apply the deadlines of these locked, pending jobs. Return the cancelled ones. A saga compensates first."""
    held_up = sagas.held_up_by_descendant(conn, db, [job.id for job in overdue])
    transitions.POSTPONE_DEADLINE.apply(conn, db, held_up, expires_at=now + POSTPONEMENT)

    missed = [job for job in overdue if job.id not in held_up]
    compensating = [job for job in missed if transitions.MISS_SAGA_DEADLINE.allows(job)]
    cancelled = [job for job in missed if transitions.MISS_DEADLINE.allows(job)]
    transitions.MISS_SAGA_DEADLINE.apply(conn, db, [job.id for job in compensating])
    transitions.MISS_DEADLINE.apply(conn, db, [job.id for job in cancelled])
    return cancelled


def reset(conn: Connection, db: SqlContext, replayed: Collection[int]) -> None:
    """Start the deadlines of these jobs anew, and those of their ancestors.

    This waits for a locked ancestor that has a deadline. Skipping it could undo the workflow right after its repair.
    """
    for part in batched(sorted(sagas.with_ancestors(conn, db, replayed)), db.dialect.max_batch):
        timed = f"{db.dialect.select_jobs('id', part, State.PENDING)} AND {transitions.HAS_DEADLINE}"
        transitions.RESET_DEADLINE.apply(conn, db, [row.id for row in fetch(conn, uncached(timed))])
