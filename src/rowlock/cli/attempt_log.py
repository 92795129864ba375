"""The log lines of `rowlock run` for finished attempts."""

from __future__ import annotations

import asyncio
from collections import Counter
from time import monotonic
from typing import TYPE_CHECKING

from rowlock.model.messages.log import log
from rowlock.model.messages.log_labels import job_fields, job_label, noun

if TYPE_CHECKING:
    from rowlock.worker.monitoring.events import Event


MAX_LINES = 50
"""The maximum number of attempt log lines per second."""
_ENDS = {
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
        self._until = 0.0
        self._lines = 0
        self._others: Counter[str] = Counter()

    def __call__(self, event: Event) -> None:
        """Log the finished attempt, or only count it if the log's rate limit is reached."""
        if event.outcome == "interrupted" and event.seconds is None:  # the handler never started
            return
        end = "wait" if event.waits_for and event.outcome == "snooze" else event.outcome or ""
        if (now := monotonic()) >= self._until:
            self.sum_up()
            self._until = now + 1
            self._lines = 0
        self._lines += 1
        if self._lines > MAX_LINES:
            if not self._others:
                asyncio.get_running_loop().call_later(self._until - now, self.sum_up)
            self._others[end] += 1
            return
        after = "after running for" if event.outcome in ("retry", "snooze") else "after"  # it isn't their delay
        took = "" if event.seconds is None else f" {after} {event.seconds:.3f} s"
        waiting = f"waiting for {event.waits_for}" if end == "wait" else "compensating"
        state = waiting if event.waits_for else event.state
        now_is = "" if state == "succeeded" else f"; the {noun(event.is_row)} is {state}"
        ended = f"{f'attempt {event.attempt}' if event.attempt else 'it'} {_ENDS.get(end, end)}"
        log.info(
            "%s: %s%s%s",
            job_label(event.id, event.job, event.database, event.is_row),
            "expired before its next attempt" if event.outcome == "expired" else ended,
            took,
            now_is,
            extra={
                **job_fields(event.id, event.job, event.database, event.attempt_id, event.is_row),
                "attempt": event.attempt,
                "outcome": event.outcome,
                "seconds": event.seconds,
            },
        )

    def sum_up(self) -> None:
        """Log how many attempts were omitted because of the log's rate limit."""
        if self._others:
            ends = ", ".join(f"{number:,} {_ENDS.get(end, end)}" for end, number in self._others.most_common())
            log.info("%s more attempts ended: %s", f"{self._others.total():,}", ends)
            self._others.clear()
