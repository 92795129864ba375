"""Report to `app.status()` if retention has stopped."""

from datetime import timedelta

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.features.retention import table_health
from rowlock.features.retention.sweep_lease import ROW_NAME
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.store import schema
from rowlock.store.sql_context import SqlContext, database_now

OVERDUE_AFTER = timedelta(days=2)
"""How late a sweep may be before it is a problem. Sweeps are hourly, but some programs start a worker once a day."""


def find_problems(conn: Connection, db: SqlContext, *, has_lifecycles: bool) -> list[Problem]:
    """Return a problem for each table that its latest sweep couldn't clean up, and one if sweeps are overdue."""
    sweep = schema.sweep
    row = conn.execute(select(sweep.c.next_at, sweep.c.health).where(sweep.c.name == ROW_NAME)).first()
    if row is None:
        return []
    problems = [
        Problem(
            ProblemKind.STOPPED_RETENTION,
            f"Expired rows of table {name!r} aren't deleted",
            f"{health.problem} Workers try again every hour.",
            command=("retention", "--dry-run"),
            needs_attention=health.needs_attention,
            table=name,
        )
        for name, health in table_health.decode(row.health).items()
        if health.problem is not None
    ]
    if has_lifecycles and row.next_at is not None and database_now(conn, db) - row.next_at > OVERDUE_AFTER:
        summary = f"No worker has deleted expired rows for over {OVERDUE_AFTER.days} days"
        advice = "Start a worker. If one is running, look for errors of its sweeper in its log."
        problems.append(Problem(ProblemKind.STOPPED_RETENTION, summary, advice, command=("retention", "--dry-run")))
    return problems
