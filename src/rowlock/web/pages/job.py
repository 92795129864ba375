"""The page of one job."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, NamedTuple, cast

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_by
from rowlock.errors import ArgumentError
from rowlock.features.batches import sql as batch_store
from rowlock.features.debounce.successors import arguments_after
from rowlock.features.steps.codecs import signal_type
from rowlock.features.steps.inspection import MAX_SIGNALS, JobSteps, of_job
from rowlock.features.steps.operations import Steps
from rowlock.model.settlement import State
from rowlock.model.steps import declared_signals
from rowlock.model.validation import with_stop
from rowlock.store.admin import audit
from rowlock.store.admin.counts import MAX_ROWS
from rowlock.store.admin.explain import Reason
from rowlock.store.admin.records import JobRecord, phase_of
from rowlock.store.failed_attempts import FailedAttempt
from rowlock.store.feature import needed
from rowlock.store.jobs.transitions import REPLAY
from rowlock.store.sql_context import database_now
from rowlock.web.buttons import allowed
from rowlock.web.page import PageContext
from rowlock.web.pages.actions import actions_for
from rowlock.web.pages.parameters import whole_number
from rowlock.web.redaction import visible_attempt, visible_explanation, visible_record
from rowlock.web.words import explained, headers, readable, task_id


@dataclass(frozen=True)
class TimelineEntry:
    """An attempt in a record's timeline."""

    number: int
    state: State | None
    """None for a failed attempt, whose details are in `failed`."""
    at: datetime | None
    took: timedelta | None
    worker: str | None
    failed: FailedAttempt | None = None


class OpenWait(NamedTuple):
    """A job's wait for a signal that nobody has sent yet."""

    signal: str
    token: str
    """Tells this wait from the job's other waits for the same signal."""


_BUTTONS = {"null": {"null": ""}, "bool": {"true": ": yes", "false": ": no"}}
"""The types of signals that need no text field, with each value and the end of its button's label."""


def _steps(record: JobRecord, failed: tuple[FailedAttempt, ...]) -> list[TimelineEntry]:
    steps = [
        TimelineEntry(
            each.attempt, None, each.ended_at, each.started_at and each.ended_at - each.started_at, each.worker, each
        )
        for each in failed
    ]
    if (
        record.state in {State.RUNNING, State.SUCCEEDED}
        and record.claimed_at
        and not (record.finished_at and record.error_category)
    ):
        took = record.finished_at and record.finished_at - record.claimed_at
        at = record.finished_at or record.claimed_at
        steps.insert(0, TimelineEntry(record.attempt, record.state, at, took, record.claimed_by))
    return steps


def _open_wait(record: JobRecord, saved: JobSteps, now: datetime) -> OpenWait | None:
    sent = {each.name for each in saved.signals}
    for step in reversed(saved.steps):
        is_open = step.status == "waiting" and step.until is not None and step.until > now
        if is_open and step.signal and step.signal not in sent:
            token = sha256(f"{record.run_number} {step.started_at} {step.name}".encode()).hexdigest()
            return OpenWait(step.signal, token)
    return None


def _signal_types() -> dict[str, str]:
    """Return the type of each declared signal. A name with several gets no buttons, because one could be wrong."""
    types: dict[str, set[str]] = {}
    for each in declared_signals:
        types.setdefault(each.name, set()).add(signal_type(each))
    return {name: " or ".join(sorted(types[name])) for name in sorted(types)}


def job(page: PageContext, refusal: str | None = None) -> Response:
    """Show one record: what happened, what happens next, and its attempts. `refusal` is the signal form's error."""
    id, records = int(page.path["id"]), page.views.jobs
    found = records.get(id, database=page.database)
    record = visible_record(page.access, found)
    why = records.explain(id, error_text=page.access.payloads, database=page.database)
    summary, details = explained(visible_explanation(page.access, why), record)
    attempts = records.attempts(id, limit=MAX_ROWS + 1, database=page.database)
    stored: dict[str, str] = {}
    if page.param("show") and not page.access.payloads:
        raise HTTPException(
            403, f"{page.access.name} may not see arguments and results. Ask an administrator for access."
        )
    if page.param("show"):
        page.db.run(audit.note, audit.Action.VIEW, detail={"id": id}, by=checked_by(page.by))
        stored["Arguments"] = readable(records.payload(id, database=page.database))
        if (result := records.result(id, database=page.database)) is not None:
            stored["Result"] = readable(result)
        if "successor" in why.facts and (newer := page.db.run(arguments_after, id)) is not None:
            stored["Arguments of its successor"] = readable(newer)
    saved = page.db.run(of_job, id, values=bool(stored), limit=MAX_ROWS + 1)
    now = page.db.run(database_now)
    phase = phase_of(record, now)
    # Replaying a job that this program can't run would only block it again.
    cannot_run = why.reason is Reason.BLOCKED and why.facts["remedies"] == ["replay", "purge"]
    actions = actions_for(record.state, phase, record)
    if cannot_run:
        actions = allowed(["compensate", "purge", "replay"], record)
    if "failed_steps" in why.facts:
        actions.insert(1, "replay_forced")
    if saved.parents and page.db.run(needed, [id]):
        actions = [each for each in actions if each not in {"cancel", "compensate", "purge"}]
    if record.continued_at is not None:
        actions = [each for each in actions if each != "rerun"]
    if why.reason is Reason.IN_STEP and ("signal" in why.facts or why.facts.get("unfinished")):
        actions = [each for each in actions if each != "run_now"]  # the job would only wait again
    can_resume = record.state is not State.SUCCEEDED and record.compensation in REPLAY.compensation
    can_signal = page.access.act and can_resume and (saved.steps or saved.unfinished)
    types = _signal_types() if can_signal or refusal else {}
    return page.render(
        "job.html",
        400 if refusal else 200,
        refusal=refusal,
        now=record.finished_at or now,
        record=record,
        phase=phase,
        summary=summary,
        details=details,
        steps=_steps(record, tuple(visible_attempt(page.access, each) for each in attempts)),
        saved=saved,
        timeline=sorted(saved.steps, key=lambda step: step.started_at)[-MAX_ROWS:],
        shown=MAX_ROWS,
        max_signals=MAX_SIGNALS,
        signals={name: type for name, type in types.items() if type not in _BUTTONS},
        signal_buttons={name: _BUTTONS[type] for name, type in types.items() if type in _BUTTONS},
        wait=_open_wait(found, saved, now),
        stored=stored,
        limit=record.timeout,
        headers=headers(record),
        task_id=task_id(found),
        batches=page.db.run(batch_store.of_record, id, MAX_ROWS + 1),
        actions=actions,
        cannot_run=cannot_run,
        can_resume=can_resume,
        has_successor="successor" in why.facts,
    )


def change_signals(page: PageContext) -> Response:
    """Send or discard a signal, with a form on a job's page."""
    id, name = int(page.path["id"]), page.raw_param("signal") or ""
    steps = Steps(cast("Any", page.views.app))
    if (unread := whole_number(page.param("discard"))) is not None:
        steps.discard_signal(id, unread, by=page.by, detached=True, database=page.database)
        return page.redirect(f"/jobs/{id}", "The signal was discarded.")
    # A form answers only the wait that its page has shown. As `dedupe`, the token also covers simultaneous answers.
    token = page.param("wait") if name == page.raw_param("awaited") else None
    if token is not None:
        record, saved = page.views.jobs.get(id, database=page.database), steps.get(id, database=page.database)
        if _open_wait(record, saved, page.db.run(database_now)) != OpenWait(name, token):
            raise HTTPException(409, "Nothing was sent, because that step has got its answer or timed out meanwhile.")
    try:
        value = page.param("value") or "null"
        steps.signal(id, name, value, dedupe=token, by=page.by, detached=True, database=page.database)
    except ArgumentError as error:
        return job(page, f"Nothing was sent, because {with_stop(error)}")
    return page.redirect(f"/jobs/{id}", f"The signal {name!r} was sent.")
