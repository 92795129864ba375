"""Read the jobs that have or had a key, in any state, through the index `rowlock_job_key`."""

from collections.abc import Sequence
from typing import Any

from sqlalchemy import BigInteger, ColumnElement, Select, column, select, text
from sqlalchemy.engine import Connection

from rowlock.store.job_sql import HAS_KEY
from rowlock.store.sql_context import SqlContext

_id: ColumnElement[int] = column("id", BigInteger)
_key: ColumnElement[str] = column("key")


def narrow(db: SqlContext, query: Select[*tuple[Any, ...]], key: str) -> Select[*tuple[Any, ...]]:
    """Return a query without a FROM clause as one of the jobs with this key."""
    hints = db.dialect.index_hints
    value = db.dialect.as_text(key)
    # With `=` and no hint, a planner could take the order of the ids from the primary key, and read every job.
    has_key = _key == value if hints.by_key else _key.between(value, value)
    query = query.select_from(text(f"rowlock_job {hints.by_key}")).where(has_key)
    return query.where(text(HAS_KEY)) if hints.partial else query


def holders(conn: Connection, db: SqlContext, key: str) -> list[int]:
    """Return the ids of the jobs that hold this key now. Their own index has none of the key's history."""
    return db.dialect.enqueue.find_between(conn, (key, f"{key}\x01"))  # no key has a NUL, so no other is in the range


def newest(conn: Connection, db: SqlContext, key: str, wanted: Sequence[ColumnElement[bool]], limit: int) -> list[int]:
    """Return the ids of the newest `limit` matching jobs with this key."""
    query = narrow(db, select(_id), key).where(*wanted)
    return list(conn.scalars(query.order_by(*(each.desc() for each in _order(db))).limit(limit)))


def oldest(conn: Connection, db: SqlContext, key: str, wanted: Sequence[ColumnElement[bool]], limit: int) -> list[int]:
    """Return the ids of the oldest `limit` matching jobs with this key."""
    query = narrow(db, select(_id), key).where(*wanted)
    return list(conn.scalars(query.order_by(*_order(db)).limit(limit)))


def _order(db: SqlContext) -> list[ColumnElement[Any]]:
    """Return the columns that have the index's order. With the key among them, MariaDB would sort all of its jobs."""
    return [_id] if db.dialect.index_hints.by_key else [_key, _id]
