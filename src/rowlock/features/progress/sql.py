"""Progress reports. Each job has at most one row, from the last attempt that reported any."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import and_, select, text
from sqlalchemy.engine import Connection

from rowlock.model.attempts.progress import Progress
from rowlock.store import schema
from rowlock.store.feature import Attached
from rowlock.store.sql_context import SqlContext


def save(conn: Connection, db: SqlContext, reports: Sequence[Attached]) -> None:
    """Insert or replace the progress of these jobs."""
    rows = [
        {"job_id": id, "token": token, "done": value.done, "total": value.total, "note": value.note} | db.now_params()
        for id, token, (_, value, _) in reports
    ]
    columns = db.dialect.or_update("job_id", "token", "done", "total", "note", "updated_at")
    statement = (
        "INSERT INTO rowlock_progress (job_id, token, done, total, note, updated_at)"
        f" VALUES (:job_id, :token, :done, :total, :note, {db.dialect.now(db)}) {columns}"
    )
    conn.execute(text(statement), rows)


def of(conn: Connection, id: int) -> Progress | None:
    """Return the progress of the job's last attempt, or None if it reported none."""
    job = schema.job.c
    c = schema.progress.c
    own = and_(job.id == c.job_id, job.token == c.token)
    row = conn.execute(
        select(c.done, c.total, c.note, c.updated_at).join(schema.job, own).where(c.job_id == id)
    ).first()
    return None if row is None else Progress(done=row.done, total=row.total, note=row.note, updated_at=row.updated_at)
