"""Find the wait that an operator's signal answers, and refuse a signal that was meant for another.

A wait takes the oldest signal of its name. So without this check, a second answer to one step would approve the next.
"""

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Literal, NamedTuple

from sqlalchemy import bindparam, func, select, text
from sqlalchemy.engine import Connection

from rowlock.errors import InvalidState
from rowlock.features.steps.rows import StepKind, StepStatus
from rowlock.features.steps.sql import UNREAD
from rowlock.model.attempts.settlement import State
from rowlock.store import schema
from rowlock.store.admin.records import no_record
from rowlock.store.dialects.base import fetch
from rowlock.store.sql_context import SqlContext, database_now


@dataclass(frozen=True, slots=True)
class SentSignal:
    """What has become of a signal that an operator has sent."""

    outcome: Literal["answered", "kept", "kept_for_replay", "repeated"]
    """`answered`: a step was waiting for it. `kept`: the job's next wait for it will take it. `kept_for_replay`: the
    job is dead, blocked or cancelled, and reads it only if you replay it. `repeated`: it is ignored as a duplicate.
    """
    step: str | None = None
    """The name of the step that it answers, or None."""


def in_words(name: str, sent: SentSignal) -> str:
    """Return a sentence that says what has become of a signal."""
    return {
        "answered": f"The signal {name!r} was sent, and answers step {sent.step!r}.",
        "kept": f"The signal {name!r} was sent. No step waits for it now, so it is kept for the next one that does.",
        "kept_for_replay": f"The signal {name!r} is kept for a replay, because the job has ended.",
        "repeated": f"The signal {name!r} was sent before, so this one is ignored.",
    }[sent.outcome]


class Question(NamedTuple):
    """Where a job stands with the signals of one name."""

    state: State
    step: str | None
    """The step that such a signal would answer. None if none waits, or if its answer has been sent."""
    token: str
    """Changes when the job ends, gets such a signal, or begins or ends a wait for one. A form sends it back."""

    @property
    def has_ended(self) -> bool:
        """Whether only a replay would let the job read a signal."""
        return self.state not in {State.PENDING, State.RUNNING}


class Address(NamedTuple):
    """The job and the question for which a signal is meant."""

    id: int
    name: str
    dedupe: str | None
    step: str | None
    token: str | None = None
    """The `token` of the question that a page has shown. It also tells the runs of one step apart."""

    @property
    def is_guarded(self) -> bool:
        """Whether the sender means one question, and not whichever wait comes next."""
        return self.step is not None or self.token is not None

    def matches(self, question: Question) -> bool:
        """Return whether the signal may go to this question."""
        if self.token is not None:
            return self.token == question.token
        return self.step in {None, question.step}


_job = schema.job.c
_s = schema.step.c
_signal = schema.signal.c
_NEWEST_UNREAD = text(f"""
SELECT s.name, max(s.id) AS id FROM rowlock_signal s
 WHERE s.job_id = :id AND s.name IN :names AND {UNREAD} GROUP BY s.name""").bindparams(
    bindparam("names", expanding=True, type_=_signal.name.type)
)


def lock_job(conn: Connection, id: int) -> None:
    """Make other answers, a cancel and the job's checkpoints wait for this transaction."""
    conn.execute(select(_job.id).where(_job.id == id).with_for_update())


def questions(
    conn: Connection, db: SqlContext, id: int, names: Collection[str], now: datetime | None = None
) -> dict[str, Question]:
    """Return where a job stands with each of these signals. Raises `NotFound`."""
    # The signals come first. If a wait takes its answer between the two reads, it then doesn't look unanswered.
    unread = {row.name: row.id for row in fetch(conn, _NEWEST_UNREAD, {"id": id, "names": list(names)})}
    waits = _latest_waits(conn, id, names)
    if (job := conn.execute(select(_job.state, _job.run_number).where(_job.id == id)).first()) is None:
        raise no_record(db, id)
    state = State(job.state)
    is_active = state in {State.PENDING, State.RUNNING}
    now = now or database_now(conn, db)

    def question(name: str) -> Question:
        wait = waits.get(name)
        is_waiting = wait is not None and wait.status == StepStatus.WAITING and wait.until > now
        step = wait.name if wait and is_waiting and is_active and name not in unread else None
        facts = job.run_number, is_active, name, unread.get(name), wait and (wait.name, wait.started_at, is_waiting)
        return Question(state, step, sha256(ascii(facts).encode()).hexdigest())

    return {name: question(name) for name in names}


def _latest_waits(conn: Connection, id: int, names: Collection[str]) -> dict[str, Any]:
    is_wait = _s.job_id == id, _s.kind == StepKind.SIGNAL.value, _s.signal_name.in_(names)
    latest = select(func.max(_s.number)).where(*is_wait).group_by(_s.signal_name).correlate(None)
    waits = select(_s.signal_name, _s.name, _s.status, _s.until, _s.started_at).where(*is_wait, _s.number.in_(latest))
    return {row.signal_name: row for row in fetch(conn, waits.order_by(_s.number))}


def outcome_of(conn: Connection, db: SqlContext, address: Address, now: datetime) -> SentSignal:
    """Return what will become of a signal that is sent at `now`. Raises `InvalidState` if its question is gone."""
    id, name, dedupe, _, _ = address
    question = questions(conn, db, id, [name], now)[name]
    earlier = select(_signal.id).where(_signal.job_id == id, _signal.name == name, _signal.dedupe == dedupe)
    if dedupe is not None and conn.scalar(earlier.limit(1)) is not None:
        return SentSignal("repeated")
    if not address.matches(question):
        raise InvalidState(_refusal(address, question))
    if question.step is not None:
        return SentSignal("answered", question.step)
    return SentSignal("kept_for_replay" if question.has_ended else "kept")


def _refusal(address: Address, question: Question) -> str:
    id, name, _, step, _ = address
    if question.state is State.DEAD:
        return (
            f"Nothing was sent, because job {id} is dead. Replay it first. But if its wait has timed out at a "
            "datetime, run `rowlock jobs signal` without --step, and then replay it."
        )
    if question.has_ended:
        return f"Nothing was sent, because job {id} is {question.state}. Replay it first."
    if step in {None, question.step}:
        why = f"job {id} has got a signal {name!r} meanwhile, or has begun or ended a wait for one"
    else:
        why = f"job {id} doesn't wait for signal {name!r} in step {step!r}. That step may have its answer already"
    now = "No step waits for it now" if question.step is None else f"The job now waits in step {question.step!r}"
    return f"Nothing was sent, because {why}. {now}."


def audit_detail(address: Address, value: str, sent: SentSignal) -> dict[str, object]:
    """Return a signal's entry in the audit log. It has a Boolean value, but all others stay private."""
    answer = {"true": "yes", "false": "no"}.get(value)
    detail = {"id": address.id, "name": address.name, "step": sent.step, "answer": answer}
    return {field: each for field, each in detail.items() if each is not None}
