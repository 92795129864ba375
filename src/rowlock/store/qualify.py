"""Put `database.<name>.schema` in front of the names of Rowlock's tables.

Statements are written with bare names, directly after an upper-case keyword or a comma. They are qualified as they are
sent, so they don't depend on a session's `search_path` or `USE`, and nothing is set in a caller's session.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine, event

from rowlock.store import schema

if TYPE_CHECKING:
    from rowlock.store.db import Db

_TABLE = re.compile(
    r"'[^']*'|--.*"  # literals and comments stay as they are
    rf"|(?P<keyword>,|\b(?:FROM|JOIN|INTO|UPDATE|TABLE|USING|ON))\s+(?=(?:{'|'.join(schema.metadata.tables)})(?![\w.]))"
)


def qualified(db: Db, statement: str) -> str:
    """Return the statement with the database's schema, if it has one, in front of Rowlock's tables."""
    return statement if db.schema is None else _qualified(db.dialect.quoted(db.schema), statement)


@lru_cache(maxsize=256)
def _qualified(quoted_schema: str, statement: str) -> str:
    return _TABLE.sub(lambda found: f"{found[0]}{quoted_schema}." if found["keyword"] else found[0], statement)


def qualify_engine(engine: Engine, db: Db) -> None:
    """Qualify all statements of one of Rowlock's own engines."""
    if db.schema is not None:
        _listen(engine, db)


@contextmanager
def qualifying(conn: Connection | None, db: Db) -> Generator[None]:
    """Qualify the statements that the block sends on a caller's connection, if there is one."""
    listener = None if conn is None or db.schema is None else _listen(conn, db)
    try:
        yield
    finally:
        if listener is not None:
            event.remove(conn, "before_cursor_execute", listener)


def _listen(target: Engine | Connection, db: Db) -> Callable[..., Any]:
    def rewrite(_conn: Connection, _cursor: Any, statement: str, parameters: Any, *_: Any) -> tuple[str, Any]:
        return qualified(db, statement), parameters

    event.listen(target, "before_cursor_execute", rewrite, retval=True)
    return rewrite
