"""How far handlers are. Each record has at most one row, of the last attempt that said something."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from sqlalchemy import and_, select, text
from sqlalchemy.engine import Connection

from rowlock.model.progress import Progress
from rowlock.store import schema
from rowlock.store.dialects.base import fetch

if TYPE_CHECKING:
    from rowlock.store.db import Db


class Report(NamedTuple):
    """What the attempt with this token says of its record."""

    id: int
    token: str
    progress: Progress


def write(conn: Connection, db: Db, reports: Sequence[Report]) -> None:
    """Write how far these attempts are, except those whose records another attempt has by now."""
    with db.transaction(conn):
        ids = db.dialect.in_ids([report.id for report in reports])
        tokens = {row[0]: row[1] for row in fetch(conn, text(f"SELECT id, token FROM rowlock_job WHERE id {ids}"))}
        rows = [
            {"job_id": id, "token": token, "done": said.done, "total": said.total, "note": said.note} | db.now_params()
            for id, token, said in sorted(reports)
            if tokens.get(id) == token
        ]
        if rows:
            columns = db.dialect.or_update("job_id", "token", "done", "total", "note", "updated_at")
            statement = (
                "INSERT INTO rowlock_progress (job_id, token, done, total, note, updated_at)"
                f" VALUES (:job_id, :token, :done, :total, :note, {db.dialect.now(db)}) {columns}"
            )
            conn.execute(text(statement), rows)


def of(conn: Connection, id: int) -> Progress | None:
    """Return how far the record's last attempt has got. None if it hasn't said so."""
    job, c = schema.job.c, schema.progress.c
    own = and_(job.id == c.job_id, job.token == c.token)
    row = conn.execute(
        select(c.done, c.total, c.note, c.updated_at).join(schema.job, own).where(c.job_id == id)
    ).first()
    return None if row is None else Progress(*row)
