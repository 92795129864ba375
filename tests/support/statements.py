"""Record the statements that any engine sends to a database."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa

from support.databases import Database


@contextmanager
def all_statements(database: Database) -> Iterator[list[str]]:
    sent: list[str] = []

    def note(connection: sa.Connection, _cursor: Any, statement: str, *_: Any) -> None:
        if connection.engine.url.database == database.parsed.database:
            sent.append(statement.strip())

    sa.event.listen(sa.Engine, "before_cursor_execute", note)
    try:
        yield sent
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", note)
