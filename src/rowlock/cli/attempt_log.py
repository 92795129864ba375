"""The log lines of `rowlock run` for finished attempts."""

import asyncio
from collections import Counter
from time import monotonic

from rowlock.model.messages.log import job_fields, job_label, log, record_noun
lazy from rowlock.worker.monitoring.events import Event

MAX_LINES_PER_S = 50
"""The maximum number of attempt log lines per second."""
_PHRASES = {
    "succeeded": "succeeded",
    "drop": "succeeded with nothing to do",
    "retry": "asked for another attempt",
    "snooze": "snoozed",
    "wait": "began to wait",
    "dead": "gave up",
    "timed_out": "timed out",
    "blocked": "was blocked",
    "cancelled": "was cancelled",
    "missed_deadline": "missed the workflow's deadline",
    "interrupted": "was interrupted",
    "exhausted": "was the last, and never ended",
}


class AttemptLog:
    """A `settled` listener that logs each finished attempt. Beyond 50 per second, it logs a summary."""

    def __init__(self) -> None:
        self._window_ends_at = 0.0
        self._lines_in_window = 0
        self._omitted: Counter[str] = Counter()

    def __call__(self, event: Event) -> None:
        """Log the finished attempt, or only count it if the log's rate limit is reached."""
        if event.outcome == "interrupted" and event.seconds is None:  # the handler never started
            return
        outcome = "wait" if event.waits_for and event.outcome == "snooze" else event.outcome or ""
        if (now := monotonic()) >= self._window_ends_at:
            self.log_omitted()
            self._window_ends_at = now + 1
            self._lines_in_window = 0
        self._lines_in_window += 1
        if self._lines_in_window > MAX_LINES_PER_S:
            if not self._omitted:
                asyncio.get_running_loop().call_later(self._window_ends_at - now, self.log_omitted)
            self._omitted[outcome] += 1
            return
        # For a retry or a snooze, a plain "after 2 s" would read like the delay.
        preposition = "after running for" if event.outcome in ("retry", "snooze") else "after"
        duration_text = "" if event.seconds is None else f" {preposition} {event.seconds:.3f} s"
        waiting = f"waiting for {event.waits_for}" if outcome == "wait" else "compensating"
        state = waiting if event.waits_for else event.state
        state_text = "" if state == "succeeded" else f"; the {record_noun(event.is_row)} is {state}"
        outcome_text = f"{f'attempt {event.attempt}' if event.attempt else 'it'} {_PHRASES.get(outcome, outcome)}"
        log.info(
            "%s: %s%s%s",
            job_label(event.id, event.job, event.database, event.is_row),
            "expired before its next attempt" if event.outcome == "expired" else outcome_text,
            duration_text,
            state_text,
            extra={
                **job_fields(event.id, event.job, event.database, event.attempt_id, event.is_row),
                "attempt": event.attempt,
                "outcome": event.outcome,
                "seconds": event.seconds,
            },
        )

    def log_omitted(self) -> None:
        """Log how many attempts were omitted because of the log's rate limit."""
        if self._omitted:
            summary = ", ".join(
                f"{number:,} {_PHRASES.get(outcome, outcome)}" for outcome, number in self._omitted.most_common()
            )
            log.info("%s more attempts ended: %s", f"{self._omitted.total():,}", summary)
            self._omitted.clear()
