"""Store debounced calls in the transaction of their enqueue."""

import json
import secrets
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy.engine import Connection

from rowlock.errors import ArgumentError
from rowlock.features.debounce import sql
from rowlock.features.debounce.call import CallStatus, DebouncedCall
from rowlock.features.debounce.commit_order import mark_at_commit
from rowlock.features.debounce.merge import Merge
from rowlock.model.attempts.settlement import State
from rowlock.model.jobs.enqueue_options import Enqueued, EnqueueRequest
from rowlock.model.jobs.job_options import InsertPolicy
from rowlock.store.jobs.enqueue import TICK
from rowlock.store.sql_context import SqlContext, database_now


class AppendCalls:
    """The statements that follow the ordinary keyed insert of debounced requests. Raises ArgumentError."""

    def __init__(self, db: SqlContext, requests: Sequence[tuple[InsertPolicy, EnqueueRequest]]) -> None:
        self._db = db
        self._last: dict[tuple[str, str], tuple[InsertPolicy, EnqueueRequest]] = {}
        for job, request in requests:
            if request.key is None:
                raise ArgumentError(
                    f"Job {job.name!r} needs a key for debounce, to tell which calls belong together. Add one, as in "
                    'using(key="doc:7", debounce=…).'
                )
            self._last[job.name, request.key] = job, request

    def before_insert(self, conn: Connection) -> None:
        """Do nothing: debounce takes no lock of its own."""

    def after_insert(self, conn: Connection, jobs: Sequence[tuple[EnqueueRequest, Enqueued]]) -> None:
        """Append the last call of each key, and hide new jobs from claims."""
        db = self._db
        now = database_now(conn, self._db)
        results = {id(request): enqueued for request, enqueued in jobs}
        policies = {id(request): job for job, request in self._last.values()}
        last = {id(request): request for request, _ in jobs if id(request) in policies}
        # A server's ids don't follow the calls, so their times must.
        tick = TICK if db.uses_server_clock else timedelta(0)
        calls = [
            (DebouncedCall.of(policies[id(each)], each, enqueued_at=now + place * tick), results[id(each)])
            for place, each in enumerate(last.values())
        ]
        rows = [self._row(call, enqueued) for call, enqueued in calls]
        sql.append(conn, rows)
        sql.put_on_hold(
            conn, db, [enqueued.id for request, enqueued in jobs if request.debounce_ms and enqueued.created]
        )
        if not db.dialect.has_server or db.in_transaction(conn):
            self._merge(
                conn, {job.id: call for call, job in calls if job.state is State.PENDING and not job.created}, now
            )
        else:  # a caller's transaction may be long, or read an old snapshot, so a worker merges its calls
            mark_at_commit(conn, db, rows)

    def _merge(self, conn: Connection, calls: dict[int, DebouncedCall], now: datetime) -> None:
        """Merge these calls into the pending jobs that already had their keys. `calls` is keyed by job id."""
        if self._db.dialect.has_server:
            # Leave jobs past their `debounce_max` to a worker. Workers skip locked rows, so a steady stream of
            # enqueues could keep such a job from starting.
            jobs = sql.jobs_of(conn, self._db, calls)
            calls = {id: calls[id] for id, job in jobs.items() if calls[id].due_at(job.created_at) > now}
        Merge(conn, self._db, now).run({sql.key_hash(call.key) for call in calls.values()})

    def _row(self, call: DebouncedCall, enqueued: Enqueued) -> dict[str, Any]:
        return {
            "key_hash": sql.key_hash(call.key),
            "job_names": json.dumps(call.names),
            "status": CallStatus.NEW.value,
            "nonce": secrets.token_hex(16),
            "request": call.encode(),
            "job_id": enqueued.id if enqueued.created else None,
            "now": self._db.dialect.to_db(call.enqueued_at),
        }
