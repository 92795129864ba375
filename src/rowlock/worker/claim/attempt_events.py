"""Update the metrics and emit the events when a record is claimed, settled or lost. This runs on the event loop."""

from typing import Any

from rowlock.model.attempts.settlement import Settlement, State, retry_later
from rowlock.store.clock import monotonic
from rowlock.store.types.leases import SettleResult
from rowlock.worker.attempts import reports
from rowlock.worker.attempts.attempt import Attempt, CauseOfDeath
from rowlock.worker.monitoring.events import Event


def claimed(attempt: Attempt, waited_s: float | None) -> None:
    """Report a record that is about to start, after it has waited this long for a worker, if that is known."""
    attempt.series.count_claimed(waited_s)
    if attempt.owner.resources.emits_claimed:
        _emit("claimed", attempt, seconds=waited_s, state="running")


def settled(attempt: Attempt, settlement: Settlement, result: SettleResult, cause: CauseOfDeath) -> None:
    """Report what the store has written, and call the features' `after_settlement` hooks."""
    resources = attempt.owner.resources
    if result is SettleResult.REFUSED:
        settlement = retry_later(settlement)
    outcome, state = _as_written(settlement, result)

    attempt.series.count_settled(outcome, has_error=settlement.error_class is not None)
    for hook in attempt.owner.hooks.after_settlement:
        hook(attempt.record)
    if resources.emits_settled:
        waits_for = _waits_for(settlement, result, outcome)
        error_class = settlement.error_class if outcome == settlement.outcome else None
        _emit("settled", attempt, outcome, state=state, waits_for=waits_for, error_class=error_class)
    if state is State.BLOCKED:
        attempt.series.blocked[str(settlement.category)] += 1
    if state is State.DEAD or state is State.BLOCKED:
        event = _event(state.value, attempt, settlement.category, state=state, error=cause.error)
        resources.events.gave_up(event, settlement.summary, logged=cause.logged)


def lost(attempt: Attempt) -> None:
    """Report a lost claim, and log why it was lost."""
    db = attempt.owner.db
    resources = attempt.owner.resources
    is_leased = not attempt.record.is_row or (attempt.begun is not None and attempt.spec.leased)
    expired = is_leased and monotonic() - attempt.renewed_at >= attempt.lease_s
    stalled = expired and resources.stalls.explain_expiry(attempt.lease_s, db.name)
    reports.log_lost(db, attempt.record, expired=expired, stalled=stalled, locked=attempt.is_row_locked)
    attempt.series.lost += 1
    if resources.events.wanted("lost"):
        _emit("lost", attempt)


def _as_written(settlement: Settlement, result: SettleResult) -> tuple[str, State]:
    """Return the outcome and the state in the store. A cancel request, a saga or a commit can overrule a settlement."""
    if result is SettleResult.SUCCEEDED:
        return "succeeded", State.SUCCEEDED
    if result is SettleResult.CANCELLED:
        return "cancelled", State.CANCELLED
    if result is SettleResult.COMPENSATING or result is SettleResult.REQUEUED:
        is_own_decision = settlement.state is State.DEAD
        return (settlement.outcome if is_own_decision else "interrupted"), State.PENDING
    return settlement.outcome, settlement.state


def _waits_for(settlement: Settlement, result: SettleResult, outcome: str) -> str | None:
    """Return what a settled job waits for now, for its event. `outcome` is the one that is reported."""
    if result is SettleResult.COMPENSATING:
        return "its compensations"
    if outcome == "snooze":
        return settlement.waits_for
    return None


def _emit(name: str, attempt: Attempt, outcome: str | None = None, **more: Any) -> None:
    if attempt.begun is not None:
        more["seconds"] = (attempt.ended or monotonic()) - attempt.begun
    attempt.owner.resources.events.emit(_event(name, attempt, outcome, **more))


def _event(name: str, attempt: Attempt, outcome: str | None, **more: Any) -> Event:
    record = attempt.record
    about = (record.id, record.job, record.queue, record.attempt, outcome)
    return Event(name, *about, database=attempt.database, is_row=record.is_row, attempt_id=record.token, **more)
