"""Find a job by its name and key, without reading the history of other jobs."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import column
from sqlalchemy.engine import Connection

from rowlock.errors import NotFound
from rowlock.model.helpers.durations import MAX_DELAY, whole_ms
from rowlock.store.admin import by_state, records
from rowlock.store.admin.records import JobRecord
from rowlock.store.connections.database import Database

_ANY_AGE_MS = whole_ms(5 * MAX_DELAY)


def get(conn: Connection, db: Database, names: Sequence[str], key: str) -> JobRecord:
    """Return the job that `find_id` finds. Raises `NotFound`, without the key, which can be a secret."""
    if not (id := find_id(conn, db, names, key)):
        raise NotFound(
            f"No job {names[0]!r} has this key in database {db.name!r}. If it was enqueued in a transaction, it may "
            "not be committed yet. Otherwise the key is wrong, or the job was deleted, for example by retention."
        )
    return records.get(conn, db, id)


def find_id(conn: Connection, db: Database, names: Sequence[str], key: str) -> int:
    """Return the id of the job that holds this key, or else of the newest one that had it, or else 0.

    Call this in a snapshot, because a job that is replayed between the statements would be in none of them.
    """
    if active := db.dialect.enqueue.find_active(conn, names, [key]):
        return max(each.id for each in active)
    succeeded = db.dialect.enqueue.find_recent(conn, db, names, [key], _ANY_AGE_MS)
    newest = max((each.id for each in succeeded), default=0)
    # No index has the keys of dead, blocked and cancelled jobs, so read them through the index of their states.
    as_text = db.dialect.as_text
    wanted = [column("job").in_([as_text(name) for name in names]), column("key") == as_text(key)]
    return by_state.newest_dead_letter(conn, db, wanted, above=newest) or newest
