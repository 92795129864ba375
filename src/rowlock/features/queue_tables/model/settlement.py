"""Choose a row's settlement from the outcome of its attempt."""

from typing import Any, Literal

from rowlock.model.attempts.backoff import Backoff
from rowlock.model.attempts.settlement import (
    AttemptOutcome,
    Blocked,
    ErrorCategory,
    Settlement,
    State,
    decide_settlement,
)
from rowlock.model.helpers.durations import whole_ms


def decide_row(
    end: AttemptOutcome,
    *,
    id: Any,
    token: str,
    attempt: int,
    max_attempts: int,
    backoff: Backoff,
    jitter: float,
    gives_up: bool,
    on_decode_error: Literal["dead_letter", "retry"],
) -> Settlement:
    """Return the settlement for a queue table's row. The rules are those for jobs, with two exceptions.

    If `gives_up` is False, `Dead` only counts as a failed attempt. A row with an undecodable payload is retried or
    dead-lettered according to `on_decode_error`, and never deleted.
    """
    if isinstance(end, Blocked):
        if on_decode_error == "dead_letter" or (gives_up and attempt >= max_attempts):
            return Settlement(id, token, State.DEAD, "blocked", category=end.category, summary=end.reason)
        delay_ms = whole_ms(backoff.cap)
        return Settlement(id, token, State.PENDING, "blocked", delay_ms=delay_ms, category=end.category)
    settlement = decide_settlement(
        end, id=id, token=token, attempt=attempt, max_attempts=max_attempts, backoff=backoff, jitter=jitter
    )
    if settlement.state is not State.DEAD or gives_up:
        return settlement
    return Settlement(
        id,
        token,
        State.PENDING,
        "failed",
        delay_ms=backoff._delay_ms(attempt, jitter),
        category=ErrorCategory.FAILED,
        summary=settlement.summary,
    )
