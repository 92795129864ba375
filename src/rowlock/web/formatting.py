"""Format times, durations, numbers and explanations for the dashboard."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import msgspec

from rowlock.model.admin.problems import Problem
from rowlock.model.attempts.settlement import Ending, ErrorCategory, Phase, State
from rowlock.model.helpers.durations import humanize
from rowlock.model.helpers.validation import pluralize, shortened, with_stop
from rowlock.model.jobs.enqueue_options import OWN_HEADER_PREFIX, TASK_HEADER
from rowlock.model.messages.error_text import innermost_frame
from rowlock.store.admin.explain import Explanation, Reason
from rowlock.store.admin.records import JobRecord

MAX_SHOWN_CHARS = 100_000
"""The maximum length of a payload or result that a page shows."""
STATES = (State.PENDING, *Phase, State.RUNNING, *Ending, State.DEAD, State.BLOCKED, State.CANCELLED)
CATEGORIES: dict[str, str] = {
    ErrorCategory.FAILED: "failed",
    ErrorCategory.TIMED_OUT: "took too long",
    ErrorCategory.RETRIED: "asked to run again",
    ErrorCategory.ATTEMPTS_EXHAUSTED: "its worker died, or it asked for one more attempt",
    ErrorCategory.ABANDONED: "took too long, and its handler may still be running",
    ErrorCategory.REJECTED: "gave up",
    ErrorCategory.CANCELLED: "cancelled",
    ErrorCategory.EXPIRED: "expired",
    ErrorCategory.MISSED_DEADLINE: "missed its deadline",
    ErrorCategory.UNKNOWN_JOB: "no program knows this job",
    ErrorCategory.SCHEMA_MISMATCH: "no program knows this signature",
    ErrorCategory.CORRUPT_PAYLOAD: "its arguments can't be read",
    ErrorCategory.INVALID_POLICY: "its attempts or timeout are out of bounds",
}
OUTCOMES = {
    "timed_out": "took too long",
    "retry": "asked to run again",
    "retried": "asked to run again",
    "dead": "gave up",
    "interrupted": "was stopped by a shutdown",
    "lost": "its worker died",
}
ACTIONS = {
    "replay": "Replay",
    "replay_runnable": "Replay runnable",
    "replay_forced": "Force replay",
    "purge": "Purge",
    "cancel": "Cancel",
    "compensate": "Compensate",
    "run_now": "Run now",
    "rerun": "Rerun",
    "prioritize": "Prioritize",
}


def ago(then: datetime) -> str:
    """Return a relative time, such as "5 min ago" or "in 3 h"."""
    passed = datetime.now(UTC) - then
    if abs(passed) < timedelta(seconds=2):
        return "just now"
    return (
        f"in {humanize(_whole_seconds(-passed))}"
        if passed < timedelta(0)
        else f"{humanize(_whole_seconds(passed))} ago"
    )


def _whole_seconds(time: timedelta) -> timedelta:
    return timedelta(seconds=max(int(time.total_seconds()), 1))


def since(then: datetime) -> str:
    """Return the time elapsed since `then`, such as "5 min"."""
    return humanize(_whole_seconds(datetime.now(UTC) - then))


def duration(span: timedelta | None) -> str:
    """Return a rounded duration such as "4.2 s", or a dash for None."""
    if span is None:
        return "\N{EN DASH}"
    return "<1 ms" if span < timedelta(milliseconds=1) else humanize(span)


def exact_time(then: datetime) -> str:
    """Return the full timestamp in UTC."""
    return f"{then.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def number(count: int, estimated: bool = False) -> str:
    """Return a count, rounded if it is estimated."""
    if not estimated:
        return f"{count:,}"
    return f"~{count / 1e6:.1f} M" if count >= 1e6 else f"~{round(count, -3) or count:,}"


def job_count(count: int) -> str:
    """Return "1 job", "2 jobs"."""
    return pluralize(count, "job")


def summary_and_details(explanation: Explanation, record: JobRecord) -> tuple[str, str]:
    """Return a summary of a job's state, and the details."""
    if explanation.reason is Reason.DEAD:
        headline = "It failed" if record.attempt == 1 else f"It failed {record.attempt} times"
        if not record.attempt or record.category not in {ErrorCategory.FAILED, ErrorCategory.TIMED_OUT}:
            headline = f"It ended at attempt {record.attempt}" if record.attempt else "It has ended"
        category = record.category or "failed"
        cause = (record.error_class or "").rpartition(".")[2] or CATEGORIES.get(category, category)
        place = f" in {frame}" if (frame := innermost_frame(record.error_location)) else ""
        last_error = ": ".join(filter(None, ("The last time", f"{cause}{place}", record.error_summary)))
        notes = "".join(f" {each[:1].upper()}{each[1:]}." for each in explanation.clauses[1:])
        return f"{headline}, and won't run again by itself.", with_stop(last_error) + notes if notes else last_error
    worker = "worker " if explanation.state is State.RUNNING else ""
    summary, *details = explanation.clauses
    sentence = worker + summary
    details_text = with_stop("; ".join(details)) if details else ""
    return f"{sentence[:1].upper()}{sentence[1:]}.", f"{details_text[:1].upper()}{details_text[1:]}"


def subject_id(problem: Problem) -> str:
    """Return a problem's batch id or schedule name. It is the third word of its command, as in `batches show 7`."""
    return problem.command[2]


def user_headers(record: JobRecord) -> dict[str, str]:
    """Return a job's headers except Rowlock's own."""
    return {name: value for name, value in record.headers.items() if not name.startswith(OWN_HEADER_PREFIX)}


def task_id(record: JobRecord) -> str | None:
    """Return the id of the Celery task that this job is a try of, if any."""
    id = record.headers.get(TASK_HEADER)
    # The header alone proves nothing, because a program may pass on the headers of an HTTP request.
    return id if id and (record.key or "").startswith(f"{id}:") else None


def short_call(stored: bytes) -> str:
    """Return a task's arguments as one short line such as `7, note="urgent"`. It accepts a cut payload."""
    text = stored.decode("utf-8", "replace").removeprefix('{"args":')
    decoder = json.JSONDecoder()
    with suppress(ValueError, AttributeError, TypeError, RecursionError):  # a truncated payload
        args, end = decoder.raw_decode(text)
        kwargs, _ = decoder.raw_decode(text[end:].removeprefix(',"kwargs":'))
        text = ", ".join(filter(None, [*map(_short_value, args), short_arguments(json.dumps(kwargs).encode())]))
    return shortened(text, 200)


def short_arguments(stored: bytes) -> str:
    """Return a job's arguments as one short line such as `order=7, note="urgent"`. It accepts a cut payload."""
    text = stored.decode("utf-8", "replace")
    with suppress(ValueError, AttributeError, RecursionError):  # truncated, or not an object
        text = ", ".join(f"{name}={_short_value(value)}" for name, value in json.loads(text).items())
    return shortened(text, 200)


def _short_value(value: object) -> str:
    """Return the start of a value as a payload stores it, so that a search for this text finds it."""
    return shortened(msgspec.json.encode(value).decode(), 80)


def format_stored(stored: bytes) -> str:
    """Format a payload or a result for display. JSON is indented."""
    if not stored:
        return "Erased when the job succeeded."
    text = stored.decode("utf-8", "backslashreplace")
    if len(text) <= MAX_SHOWN_CHARS:
        try:
            return json.dumps(json.loads(text), indent=2, ensure_ascii=False)
        except ValueError, RecursionError:
            return text
    return f"{text[:MAX_SHOWN_CHARS]}…\n({len(text):,} characters in all)"
