"""Protect outstanding compensations from operators' changes, and report those that don't run by themselves."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from sqlalchemy import select, text
from sqlalchemy.engine import Connection

from rowlock.features.steps.rows import OUTSTANDING, StepKind, StepStatus
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.model.attempts.steps import Compensation
from rowlock.model.helpers.validation import pluralize
from rowlock.model.jobs.stored_call import StoredCall
from rowlock.store import payload_schemas, schema
from rowlock.store.admin.audit import AuditContext
from rowlock.store.admin.cancel import cancel_or_request
from rowlock.store.admin.records import Filter
from rowlock.store.admin.runnable import KnownVersions, own_jobs
from rowlock.store.connections.database import Database
from rowlock.store.dialects.base import fetch
from rowlock.store.job_sql import IS_SAGA
from rowlock.store.jobs import sagas
from rowlock.store.jobs.known_jobs import possibly_unserved
from rowlock.store.jobs.transitions import ACTIVE
from rowlock.store.sql_context import SqlContext
from rowlock.store.sql_text import one_of, uncached
from rowlock.store.types.versions import JobVersion

_s = schema.step.c
_member = schema.batch_job.c
_IS_OUTSTANDING = f"s.kind = '{StepKind.COMPENSATION}' AND s.status {one_of(sorted(OUTSTANDING))} AND j.{IS_SAGA}"
COMPENSATION_JOBS = f"""
SELECT m.job_id FROM rowlock_job j JOIN rowlock_step s ON s.job_id = j.id
  JOIN rowlock_batch_job m ON m.batch_id = s.batch_id
 WHERE {_IS_OUTSTANDING} AND j.compensation = '{Compensation.RUNNING}'"""
"""The query for the jobs that run an outstanding compensation."""


def protected_jobs(conn: Connection, db: SqlContext) -> list[int]:
    """Return the jobs that some change skips, unless it is forced."""
    skipped = f"{IS_SAGA} AND (state IN ('dead', 'blocked') OR compensation = '{Compensation.RUNNING}')"
    return list(conn.scalars(text(f"SELECT id FROM rowlock_job WHERE {skipped} UNION {COMPENSATION_JOBS}")))


def _run_by(conn: Connection, db: SqlContext, ids: Sequence[int]) -> Sequence[Any]:
    """Return the outstanding compensations that these jobs run."""
    statement = f"""
SELECT m.job_id AS child, s.job_id, s.name, s.batch_id
  FROM rowlock_batch_job m JOIN rowlock_step s ON s.batch_id = m.batch_id
  JOIN rowlock_job j ON j.id = s.job_id WHERE m.job_id {db.dialect.in_ids(ids)} AND {_IS_OUTSTANDING}"""
    return fetch(conn, uncached(statement))


def needs(conn: Connection, db: SqlContext, ids: Sequence[int]) -> dict[int, str]:
    """Return why some of these jobs must not be cancelled or purged."""
    return {
        row.child: f"it is compensation {row.name!r} of job {row.job_id}. To drop that for good, use force."
        for row in _run_by(conn, db, ids)
    }


def drop(conn: Connection, db: Database, ids: Sequence[int]) -> None:
    """Drop the compensations that these jobs run, and cancel the jobs that run their own."""
    for row in _run_by(conn, db, ids):
        conn.execute(
            select(schema.job.c.id).where(schema.job.c.id == row.job_id).with_for_update()
        )  # as `advance` does
        change = schema.step.update().where(_s.job_id == row.job_id, _s.batch_id == row.batch_id)
        conn.execute(change.values(status=StepStatus.DROPPED.value))
    begun = f"""
SELECT c.id, c.state FROM rowlock_step s JOIN rowlock_batch_job m ON m.batch_id = s.batch_id
  JOIN rowlock_job c ON c.id = m.job_id
 WHERE s.job_id {db.dialect.in_ids(ids)} AND s.kind = '{StepKind.COMPENSATION}' AND c.state {one_of(ACTIVE)}"""
    if states := {row.id: row.state for row in fetch(conn, uncached(begun))}:
        cancel_or_request(conn, db, states, AuditContext({"force": True}, None), None, Filter())


def explain(conn: Connection, id: int, state: State) -> tuple[str, dict[str, object]] | None:
    """Return how far a job is with its compensations, and what an operator can do."""
    phase = conn.scalar(select(schema.job.c.compensation).where(schema.job.c.id == id))
    if phase is None:
        return _explain_own_job(conn, id)
    if phase in {Compensation.DONE, Compensation.DROPPED}:
        is_done = phase == Compensation.DONE
        how = "it has been compensated, so nothing is owed" if is_done else "its compensations were dropped"
        return f"{how}, and a replay doesn't resume it", {"compensation": phase}
    if phase == Compensation.PAST_POINT:
        advice = "only force cancels it" if state in ACTIVE else "fix the cause and replay it"
        return f"it has passed its point of no return, so {advice}", {"compensation": phase}
    left = select(_s.name).where(
        _s.job_id == id, _s.kind == StepKind.COMPENSATION.value, _s.status.in_(sorted(OUTSTANDING))
    )
    names = list(conn.scalars(left.order_by(_s.number.desc())))
    facts: dict[str, object] = {"compensation": phase, "outstanding": names}
    clause = f"it has {pluralize(len(names), 'outstanding compensation')}"
    if state is State.PENDING and phase == Compensation.RUNNING:
        clause = f"it is compensating, with {pluralize(len(names), 'compensation')} left"
    elif state in ACTIVE:
        clause = f"a cancel would run {pluralize(len(names), 'compensation')}"
    elif state in {State.DEAD, State.BLOCKED} and phase == Compensation.OUTSTANDING:
        clause += ": a replay goes on with its handler, and a cancel compensates"
    elif state is State.DEAD:
        clause += ": a replay goes on with them, and repeats none that has succeeded"
        begun = f"""
SELECT s.name, c.id, c.state FROM rowlock_step s JOIN rowlock_batch_job m ON m.batch_id = s.batch_id
  JOIN rowlock_job c ON c.id = m.job_id
 WHERE s.job_id = :id AND s.kind = '{StepKind.COMPENSATION}' AND s.status = 'again'"""
        clause += "".join(
            f" ({row.name!r} is job {row.id}, {row.state})" for row in fetch(conn, text(begun), {"id": id})
        )
    return clause, facts


def _explain_own_job(conn: Connection, id: int) -> tuple[str, dict[str, object]] | None:
    """Return which compensation a job runs, if any."""
    query = select(_s.job_id, _s.name, _s.status).join(schema.batch_job, _member.batch_id == _s.batch_id)
    row = conn.execute(query.where(_member.job_id == id, _s.kind == StepKind.COMPENSATION.value)).first()
    if row is None:
        return None
    advice = f": replay job {row.job_id}, so that the older ones run, too" if row.status == StepStatus.AGAIN else ""
    return f"it is compensation {row.name!r} of job {row.job_id}{advice}", {"compensates": row.job_id}


def problems(conn: Connection, db: SqlContext) -> Iterator[Problem]:
    """Report the dead and blocked sagas."""
    count, oldest = sagas.stopped(conn, db)
    if count:
        yield Problem(
            ProblemKind.OUTSTANDING_COMPENSATION,
            f"{pluralize(count, 'dead or blocked saga')} with work half done: job {oldest}",
            "Fix the cause, then replay the job. To undo its work instead, cancel it. "
            "Not every saga can be cancelled, so inspect the job first.",
            ("jobs", "explain", str(oldest), *db.database_option),
            count=count,
            job_id=oldest,
        )


def unknown_calls(conn: Connection, db: Database, known: KnownVersions) -> list[str]:
    """Return a message for each job whose stored calls no program may be able to run."""
    counts: Counter[JobVersion] = Counter()
    statement = text(
        f"SELECT s.value FROM rowlock_job j JOIN rowlock_step s ON s.job_id = j.id WHERE {_IS_OUTSTANDING}"
    )
    for value in conn.scalars(statement):
        with suppress(msgspec.MsgspecError):  # `status` reports unreadable rows
            call = StoredCall.decode(value)
            counts[JobVersion(call.job, call.fingerprint)] += 1
    payload_schemas.load(conn, db, [version.fingerprint for version in counts])
    unknown = [version for version in counts if version not in known]
    return [
        f"This program can't run {pluralize(counts[version], 'outstanding compensation')} with a call of job "
        f"{version.job!r}. Keep its old name in aliases=…, or add a function to its accepts=… that takes the old "
        "parameters and returns job.prepare(…)."
        for version in sorted(possibly_unserved(conn, db, unknown, own_jobs(known)) if unknown else ())
    ]
