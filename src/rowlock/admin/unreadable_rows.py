"""Report the rows of Rowlock's own tables that workers and commands skip, because they can't be decoded."""

from __future__ import annotations

from collections.abc import Iterator

from sqlalchemy.engine import Connection

from rowlock.model.problems import Problem, ProblemKind
from rowlock.model.validation import counted
from rowlock.store import history, payload_schemas, workers
from rowlock.store.admin import audit
from rowlock.store.database import Database
from rowlock.store.jobs import capacity, wait_lists

MAX_NAMED = 10
_OF_ENGINE = (audit, capacity, history, payload_schemas, wait_lists, workers)
_ADVICE = "Rowlock skips such rows. If a newer release wrote them, finish the upgrade. Otherwise fix or delete them."


def unreadable_rows(conn: Connection, db: Database) -> Iterator[Problem]:
    """Yield a problem for each table that has unreadable rows."""
    of_features = [each for feature in db.features for each in feature.row_formats]
    for each in (*(module.ROW_FORMAT for module in _OF_ENGINE), *of_features):
        if keys := each.find_unreadable(conn):
            named = ", ".join(keys[:MAX_NAMED]) + (", …" if len(keys) > MAX_NAMED else "")
            summary = f"{counted(len(keys), 'row')} of {each.key.table.name} can't be read: {each.key.name} {named}"
            yield Problem(ProblemKind.UNREADABLE_ROW, summary, _ADVICE, count=len(keys))
