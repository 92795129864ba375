"""Add to the jobs that a dry run has found what an operator must know before the change."""

from dataclasses import replace

from sqlalchemy.engine import Connection

from rowlock.store.admin import half_done, relatives
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.causes import causes_of
from rowlock.store.sql_context import SqlContext


def with_effects(conn: Connection, db: SqlContext, action: Action, result: BulkResult, *, restart: bool) -> BulkResult:
    """Return `result` with the causes of its jobs, and the numbers of other jobs that the action reaches."""
    ids = result.ids
    descendants: set[int] = set()
    if action is Action.CANCEL or restart:
        descendants = relatives.cancelled_with(conn, db, ids)
    elif action is Action.REPLAY:
        descendants = relatives.replayed_with(conn, db, ids)
    result = replace(result, causes=causes_of(conn, db, ids), descendants=len(descendants))
    if action is Action.REPLAY:
        result = replace(result, half_done=len(half_done.among(conn, db, ids)))
    if action in {Action.CANCEL, Action.PURGE}:
        result = replace(result, waiting_parents=len(relatives.waiting_parents(conn, db, ids) - descendants))
    if action is Action.CANCEL:
        result = replace(result, successors=sum(each.count_waiting_calls(conn, db, ids) for each in db.features))
    return result
