"""Report the rows of Rowlock's own tables and of queue tables that can't be decoded."""

from collections.abc import Iterator

from sqlalchemy.engine import Connection

from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.helpers.validation import pluralize
from rowlock.store import history, payload_schemas, workers
from rowlock.store.admin import audit
from rowlock.store.connections.database import Database
from rowlock.store.jobs import capacity, wait_lists
from rowlock.worker.feature import consumed_tables
from rowlock.worker.setup.app_view import AppView

MAX_NAMED_ROWS = 10
_CORE_MODULES = (audit, capacity, history, payload_schemas, wait_lists, workers)
_ADVICE = "Rowlock skips such rows. If a newer release wrote them, finish the upgrade. Otherwise fix or delete them."
_QUEUE_TABLE_ADVICE = "The handler can't decode these rows. Fix or delete them, and fix the program that wrote them."


def unreadable_rows(conn: Connection, db: Database, app: AppView, max_rows: int) -> Iterator[Problem]:
    """Yield a problem for each table that has unreadable rows among its first `max_rows`."""
    feature_formats = [each for feature in db.features for each in feature.row_formats]
    for each in (*(module.ROW_FORMAT for module in _CORE_MODULES), *feature_formats):
        if keys := each.find_unreadable(conn, max_rows):
            yield _problem(each.key.table.name, each.key.name, keys, _ADVICE)
    for table in consumed_tables(app):
        if table.database == db.name and (keys := table.find_unreadable(conn, db, max_rows)):
            yield _problem(table.name, "id", keys, _QUEUE_TABLE_ADVICE)


def _problem(table: str, column: str, keys: list[str], advice: str) -> Problem:
    key_list = ", ".join(keys[:MAX_NAMED_ROWS]) + (", …" if len(keys) > MAX_NAMED_ROWS else "")
    summary = f"{pluralize(len(keys), 'row')} of {table} can't be read: {column} {key_list}"
    return Problem(ProblemKind.UNREADABLE_ROW, summary, advice, count=len(keys))
