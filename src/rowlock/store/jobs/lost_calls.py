"""Refuse an enqueue whose key would drop a call that is no duplicate.

That is a call with other arguments than the job that has its key, if that job is the caller itself, is being cancelled,
or compensates. A call with the same arguments stays a duplicate, because a `post_save` receiver or a repeated webhook
must not fail. Only the key of a running or compensating job costs a statement.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection

from rowlock.errors import InvalidState
from rowlock.model.attempts.settlement import State
from rowlock.model.attempts.steps import Compensation
from rowlock.model.helpers.batched import batched
from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.model.jobs.job import Job
from rowlock.store.connections.operation import RunOn, perform
from rowlock.store.dialects.base import fetch
from rowlock.store.jobs.own_cancels import stopping_or_cancelled
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import uncached
from rowlock.store.types.new_jobs import KeyedJob


class DroppedCall(NamedTuple):
    """A call for which no job was inserted, and the job that has its key."""

    job: Job[Any, Any]
    request: EnqueueRequest
    holder: KeyedJob


def may_be_lost(job: Job[Any, Any], request: EnqueueRequest, holder: KeyedJob) -> bool:
    """Return whether `check` applies. A debounced call is never lost, and Celery's keys are Rowlock's own."""
    has_started = holder.state == State.RUNNING or holder.compensation == Compensation.RUNNING
    return has_started and not request.debounce_ms and job._definition.command is None


def check_joined(db: SqlContext, calls: Sequence[DroppedCall], own_id: int | None) -> None:
    """`check` in a caller's transaction, whose snapshot may hide a committed cancel."""
    if calls:
        hooks = db.dialect.enqueue
        needs_own_connection = hooks.checks_keys_on_own_connection or perform(hooks.keeps_snapshot)
        on = RunOn.OUTSIDE_SNAPSHOT if needs_own_connection else RunOn.CALLER
        perform(partial(check, db=db, calls=calls, own_id=own_id), on)


def check(conn: Connection, db: SqlContext, calls: Sequence[DroppedCall], own_id: int | None) -> None:
    """Raise `InvalidState` if one of these calls is lost. `own_id` is the job whose handler makes them."""
    if not calls:
        return
    columns = f"id, fingerprint, {db.dialect.raw('payload')} AS payload"
    for part in batched(calls, db.dialect.max_batch):
        statement = db.dialect.select_jobs(columns, sorted({call.holder.id for call in part}))
        stored = {row.id: row for row in fetch(conn, uncached(statement))}
        ids = {call.holder.id for call in part if (row := stored.get(call.holder.id)) and not _is_same_call(call, row)}
        if own_id in ids:
            raise InvalidState(
                f"Nothing was enqueued. Job {own_id} has used its own key with other arguments, and keeps that key "
                "until it has ended. Put what differs into the key, such as the page number, or use `debounce`. If "
                "the call may be dropped, catch this error."
            )
        if ids and (stopping := stopping_or_cancelled(conn, db, ids)):
            raise InvalidState(
                f"Nothing was enqueued. Job {min(stopping)} has this key and other arguments. It is being cancelled or "
                "compensates, and keeps its key until it has ended. Try again later, or use a key for each version, "
                'such as "order:7:v2".'
            )


def _is_same_call(call: DroppedCall, row: Any) -> bool:
    """Return whether a stored job has the call's arguments. An omitted argument counts as its default."""
    definition = call.job._definition
    parameters = definition.parameters
    wanted = parameters.template_values(call.request.payload)
    # The job may have an earlier signature, and its upgrade function may raise anything.
    with suppress(Exception):
        if parameters.template_values(row.payload) == wanted:
            return True
    with suppress(Exception):
        stored = definition.decode(row.fingerprint, row.payload)
        if parameters.template_values(parameters.encode(stored)) == wanted:
            return True
        # Equal values can differ as JSON, such as 9.9 and 9.90, or one instant in two zones.
        passed = definition.decode(call.request.fingerprint, call.request.payload)
        return {**parameters.defaults, **stored} == {**parameters.defaults, **passed}
    return False
