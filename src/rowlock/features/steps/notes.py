"""The rows that Rowlock keeps for itself beside a run's steps.

Workers of format 1 refuse a kind that they don't know, but never read published values. So these notes have that kind.
Their `number` is the negated number of their run, which tells them from users' values and from an earlier run's notes.
"""

from collections.abc import Sequence

from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.features.steps.rows import PUBLISHED
from rowlock.store import schema
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext
from rowlock.store.types.claims import Claimed

BEGUN = "rowlock:begun"
"""The name of the note with the calls that attempts have come to, but haven't saved."""
RUNNING = "rowlock:running"
"""The same, as the buffered attachment of a running call. It can arrive late, so it must not replace `BEGUN`."""
STOP = "rowlock:stop"
"""The name of the note that a check has stopped the job. Its value is `STOPPED`, or `FORCED` after a forced replay."""
STOPPED = '"stopped"'
FORCED = '"forced"'
WRITE = "rowlock:write:"
"""The start of the names of the notes that each hold the result of an enqueue, a signal or a cancel."""
JOINED = "rowlock:joined:"
"""The start of the names of the notes that commit with such a write in a caller's transaction, and so prove that."""

_s = schema.step.c
IS_NOTE = (_s.kind == PUBLISHED) & (_s.number < 0)
IS_NOTE_SQL = f"(kind = '{PUBLISHED}' AND number < 0)"
_INSERT = (
    "INSERT INTO rowlock_step (job_id, name, kind, number, status, value, started_at, saved_at)"
    f" VALUES (:id, :name, '{PUBLISHED}', :number, 'done', :value, {{now}}, {{now}})"
)


def put(conn: Connection, db: SqlContext, id: int, run_number: int, name: str, value: str) -> None:
    """Insert or replace a note. The caller must have checked the attempt's claim."""
    replace = db.dialect.or_update("job_id, name, kind", "number", "value", "saved_at")
    row = {"id": id, "name": name, "number": -run_number, "value": value, "at": db.dialect.to_db(db.clock.host_now())}
    conn.execute(text(f"{_INSERT.format(now=':at')} {replace}"), row)


def add_joined(conn: Connection, db: SqlContext, record: Claimed, name: str) -> None:
    """Insert a note on a caller's connection. This doesn't lock the job, whose lease must stay renewable."""
    row = {"id": record.id, "name": name, "number": -record.run_number, "value": "null"}
    db.dialect.insert_new(conn, _INSERT.format(now=db.dialect.callers_now(db)), row | db.now_params())


def existing(conn: Connection, id: int, names: Sequence[str]) -> Sequence[str]:
    """Return those of these notes that a job has."""
    return conn.scalars(select(_s.name).where(_s.job_id == id, _s.name.in_(names), IS_NOTE)).all()


def forget(conn: Connection, id: int, names: Sequence[str]) -> None:
    """Delete these notes of a job. It reads first, because MySQL would wait for one that isn't committed."""
    for name in existing(conn, id, names):
        conn.execute(schema.step.delete().where(_s.job_id == id, _s.name == name, _s.kind == PUBLISHED))


def writes(conn: Connection, record: Claimed) -> dict[str, str]:
    """Return the results of the writes that this run has noted, by their names."""
    of_run = select(_s.name, _s.value).where(_s.job_id == record.id, IS_NOTE, _s.number == -record.run_number)
    return {row.name: row.value for row in fetch(conn, of_run) if row.name.startswith(WRITE)}


def stopped(conn: Connection, ids: Sequence[int]) -> Sequence[int]:
    """Return those of these jobs that a check has stopped."""
    return conn.scalars(
        select(_s.job_id).where(_s.job_id.in_(ids), IS_NOTE, _s.name == STOP, _s.value == STOPPED)
    ).all()


def replay_stopped(conn: Connection, ids: Sequence[int], *, force: bool) -> None:
    """Forget the stops of these replayed jobs. With `force`, turn the checks off for the stopped runs."""
    change = schema.step.update().values(value=FORCED) if force else schema.step.delete()
    if found := stopped(conn, ids):
        conn.execute(change.where(_s.job_id.in_(found), IS_NOTE, _s.name == STOP))


def erase_digests(conn: Connection, ids: Sequence[int]) -> None:
    """Erase the digests of these locked jobs, and their notes, which also hold digests."""
    # Read first, because MySQL locks a gap for each row that isn't there.
    has_digests = select(_s.job_id).distinct().where(_s.job_id.in_(ids), IS_NOTE | _s.digests.is_not(None))
    if found := conn.scalars(has_digests).all():
        conn.execute(schema.step.delete().where(_s.job_id.in_(found), IS_NOTE))
        conn.execute(schema.step.update().where(_s.job_id.in_(found), _s.digests.is_not(None)).values(digests=None))
