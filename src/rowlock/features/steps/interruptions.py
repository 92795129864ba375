"""Keep a compensation from overtaking a call that was interrupted.

Cancelling an `await` stops neither a thread nor a request that is on its way. So an attempt notes each call that it has
interrupted, for whatever reason, and a saga with such a note stops for a person before it compensates.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.features.steps import sql
from rowlock.features.steps.rows import INTERRUPTED
from rowlock.store import schema
from rowlock.store.jobs import sagas
from rowlock.store.sql_context import SqlContext, database_now
from rowlock.store.types import Claimed

IN_FLIGHT = timedelta(hours=1)
"""For how long an interrupted call is assumed to be able to take effect."""
HANDLER = ""
"""The name for a call without a step: in a killed handler process, a child without steps, or an earlier run."""
_REPORTED = "true"
_s, _member = schema.step.c, schema.batch_job.c


def save(conn: Connection, db: SqlContext, record: Claimed, names: Collection[str]) -> None:
    """Note that the attempt has interrupted these steps. Raises `LeaseLost`."""
    if HANDLER in names and not sagas.in_saga(conn, db, [record.id]):
        return
    with db.transaction(conn):
        sql.hold(conn, db, record)
        for name in names:
            sql.save_note(conn, db, record.id, INTERRUPTED, name, "false", database_now(conn, db))


@contextmanager
def keeping(conn: Connection, db: SqlContext, id: int) -> Generator[None]:
    """Remember a saga's calls that are in flight, while the block deletes the steps of its run."""
    notes = _in_flight(conn, db, id) if sagas.in_saga(conn, db, [id]) else []
    yield
    if notes:
        sql.save_note(conn, db, id, INTERRUPTED, HANDLER, "false", max(it.saved_at for it in notes))


def report(conn: Connection, db: SqlContext, id: int) -> str | None:
    """Return why a locked saga must not compensate yet, or None. Each call counts once, so that a replay goes on."""
    for note in (notes := _in_flight(conn, db, id)):
        sql.save_note(conn, db, note.job_id, INTERRUPTED, note.name, _REPORTED, note.saved_at)
    return advice([_label(note) for note in notes]) if notes else None


def reported(conn: Connection, id: int) -> list[str]:
    """Return the calls for which a saga has stopped."""
    return [_label(note) for note in _notes(conn, id) if note.value == _REPORTED]


def advice(calls: list[str]) -> str:
    """Return what an operator has to do about these calls."""
    more = f" (like {len(calls) - 1:,} more)" if calls[1:] else ""
    return f"{calls[0]} was interrupted{more} and may still take effect, so check that it has ended before a replay"


def _notes(conn: Connection, id: int) -> Iterator[Any]:
    """Yield the notes of a job and its descendants."""
    levels, seen = [_s.job_id == id], set[int]()
    while levels:
        for row in conn.execute(select(schema.step).where(levels.pop(), _s.kind.in_([INTERRUPTED, "children"]))).all():
            if row.kind == INTERRUPTED:
                yield row
            elif row.batch is not None and row.batch not in seen:  # keys can make a cycle
                seen.add(row.batch)
                levels.append(_s.job_id.in_(select(_member.job_id).where(_member.batch == row.batch)))


def _in_flight(conn: Connection, db: SqlContext, id: int) -> list[Any]:
    """Return the unreported notes of calls that may still take effect, even after their retry has succeeded."""
    unreported = (it for it in _notes(conn, id) if it.value != _REPORTED)
    return [it for it in unreported if database_now(conn, db) - it.saved_at < IN_FLIGHT]


def _label(note: Any) -> str:
    return ("a call" if note.name == HANDLER else f"step {note.name!r}") + f" of job {note.job_id}"
