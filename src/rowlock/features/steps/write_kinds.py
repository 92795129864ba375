"""Describe an enqueue, a signal and a cancel for `writes.py`: which are equal, and which rows each leaves."""

from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any

from sqlalchemy import select
from sqlalchemy.engine import Connection

from rowlock.model.attempts.settlement import State
from rowlock.model.jobs.enqueue_options import NO_ID, Enqueued
from rowlock.model.jobs.job import Call
from rowlock.store import schema
from rowlock.store.connections.database import Database
from rowlock.store.sql_context import database_now
from rowlock.store.sql_text import as_str
from rowlock.worker.attempts.stray_tasks import current
lazy from rowlock.features.steps.writes import Repeatable, once, writes_of
lazy from rowlock.store.admin.bulk import BulkResult
lazy from rowlock.store.admin.records import Filter
lazy from rowlock.store.jobs import transitions

CLOCK_SLACK = timedelta(seconds=1)
"""How much the times of one signal may differ between the host and the database, through rounding and latency."""
_job = schema.job.c


def enqueue_once(
    db: Database, calls: Sequence[Call], enqueue: Callable[[], list[Enqueued]]
) -> Callable[[], list[Enqueued]]:
    """`once` for an enqueue."""
    if (attempt := current.get()) is None:
        return enqueue
    job = calls[-1].job
    names = [call.job._definition.names for call in calls]  # a kept write must not keep its payloads

    def is_visible(results: list[Enqueued], conn: Connection) -> bool:
        of_job, result = max(zip(names, results, strict=True), key=lambda pair: pair[1].created)
        is_it = (_job.id == result.id) & _job.job.in_(of_job)
        return result.id == NO_ID or conn.scalar(select(1).where(is_it)) is not None

    def is_cancelled(results: list[Enqueued]) -> bool:
        return all((db.name, it.id) in writes_of(attempt).cancelled for it in results)

    write = Repeatable(
        [f"enqueued {name!r}" for name in job._definition.names],
        (_content_of(call, is_named=call.job is not job) for call in calls),
        list[Enqueued],
        enqueue,
        is_visible,
        is_harmless=all(map(_is_deduplicated, calls)),
        # The digest would give away arguments that the job erases.
        has_all_content=not any(call.job.drop_arguments for call in calls),
        is_void=is_cancelled,
    )
    return once(db, write)


def _content_of(call: Call, *, is_named: bool) -> object:
    request = call._request
    payload = None if call.job.drop_arguments else request.payload
    return call.job.name if is_named else None, request.key, payload, request.batch and request.batch.id


def _is_deduplicated(call: Call) -> bool:
    """Return whether `dedupe_for` keeps this call from running twice. An adapter's key is new in each call."""
    request = call._request
    return bool(request.key and call.job.dedupe_for and not (request.has_new_key or request.debounce_ms))


def signal_once(
    db: Database,
    labels: Sequence[str],
    receiver: str | int,
    name: str,
    value: str,
    dedupe: str | None,
    send: Callable[[], int],
) -> Callable[[], int]:
    """`once` for a signal to the job with this key or id. The operation returns the job's id."""
    began_at = db.clock.host_now()
    value_hash = hash(value)  # a kept write must not keep its value

    def is_visible(job_id: int, conn: Connection) -> bool:
        # The signal's id would take a read on the caller's connection, whose role may only insert.
        since = database_now(conn, db) - (db.clock.host_now() - began_at) - CLOCK_SLACK
        signal = schema.signal.c
        values = select(signal.value).where(signal.job_id == job_id, signal.name == name, signal.sent_at >= since)
        return any(hash(as_str(it)) == value_hash for it in conn.scalars(values).all())

    labels = [f"made a change ({label})" for label in labels]
    return once(db, Repeatable(labels, (receiver, value, dedupe), int, send, is_visible, is_harmless=bool(dedupe)))


def cancel_once(
    db: Database, jobs: int | Filter, options: Iterable[object], cancel: Callable[[], Any]
) -> Callable[[], Any]:
    """`once` for a cancel. Its result is the state of the job with this id, or else a `BulkResult`.

    Only an equal cancel can hit a replacement, so one that differs stops no job.
    """
    if (attempt := current.get()) is None:
        return cancel

    def ids_of(result: Any) -> Sequence[int]:
        return [jobs] if isinstance(jobs, int) else result.ids

    def operation() -> Any:
        result = cancel()
        writes_of(attempt).cancelled.update((db.name, id) for id in ids_of(result))
        return result

    def is_visible(result: Any, conn: Connection) -> bool:
        is_spared = (
            _job.state.not_in([State.CANCELLED.value, State.SUCCEEDED.value])
            & (_job.compensation.is_(None) | _job.compensation.not_in([it.value for it in transitions.GIVEN_UP]))
            & ~select(1).where(schema.cancel.c.job_id == _job.id).exists()
        )
        return conn.scalar(select(1).where(_job.id.in_(ids_of(result)[:1]), is_spared)) is None

    labels = ["made a change (jobs.cancel)"]
    if isinstance(jobs, int):
        content = [jobs, *options]
    else:
        if jobs.job_names:
            labels = [f"made a change (jobs.cancel of {name!r})" for name in jobs.job_names]
        values = sorted((jobs.without("job") if jobs.job_names else jobs).values.items())
        content = [values, jobs.phase or jobs.state, jobs.ids, jobs.search and jobs.search.words, *options]
    return once(db, Repeatable(labels, content, State | BulkResult, operation, is_visible, may_differ=True))
