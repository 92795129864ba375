"""Find a job by its name and key, without reading the history of other jobs."""

from collections.abc import Sequence

from sqlalchemy import column
from sqlalchemy.engine import Connection

from rowlock.errors import NotFound
from rowlock.store.admin import key_index, records
from rowlock.store.admin.records import JobRecord
from rowlock.store.connections.database import Database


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

    Call this in a snapshot, because an older job could be replayed between the statements, and so take the key.
    """
    if active := db.dialect.enqueue.find_active(conn, names, [key]):
        return max(each.id for each in active)
    has_name = column("job").in_([db.dialect.as_text(name) for name in names])
    return max(key_index.newest(conn, db, key, [has_name], limit=1), default=0)
