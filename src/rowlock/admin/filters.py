"""Options that admin operations share, such as filters and limits, and their validation."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import timedelta
from typing import TypedDict

from rowlock.errors import ArgumentError
from rowlock.model.durations import MAX_DELAY, Duration
from rowlock.model.settlement import Phase, State
from rowlock.model.validation import QUEUE_BYTES, check_int, check_span, check_text, shown
from rowlock.store.admin.records import MAX_ID, Filter
from rowlock.store.admin.text_search import TextSearch

LIMIT_MAX = 1_000
BY_BYTES = 255
SEARCH_LENGTH = 200


class JobFilter(TypedDict, total=False):
    """Filters that choose jobs. Every given filter must match."""

    state: State | str | None
    """A state, or one kind of pending jobs: "due", "retrying" or "scheduled"."""
    job: str | None
    queue: str | None
    category: str | None
    key: str | None
    error: str | None
    """The class of the last exception, as `error_class` has it, for example "httpx.ConnectError".
    Here and in `category`, the text "None" matches jobs that have none."""
    older_than: Duration | None
    """The minimum age since the job's creation: a timedelta, seconds, or a string such as "12h" or "1d"."""
    since: Duration | None
    """The maximum age since the job's creation."""
    lock: str | None
    """The name of the job's lock, with its arguments filled in, for example "customer:7"."""
    worker: str | None
    """The name of the worker that runs the job, or ran its last attempt."""
    batch: int | None
    """The id of a batch that the job is a member of."""
    waiting: bool
    """True matches only the pending jobs that sleep, or wait for a signal or their children."""
    search: str | None
    """Words, at most 200 characters in all. Each must be the job's id, or a part of its name, key, last error, lock
    or arguments. Case is ignored, and there are no wildcards."""
    search_payloads: bool
    """False keeps `search` out of arguments, locks and error messages. The default is True."""


class ActionOptions(TypedDict, total=False):
    """Options of every call that changes something."""

    by: str | None
    """The person or program that makes the change, for the audit log. At most 255 bytes."""
    database: str | None
    """The name of a configured database. Optional if there is only one, or one named "default"."""


class ChangeOptions(JobFilter, ActionOptions, total=False):
    """The options of the methods of `app.jobs` that change jobs, such as `replay` and `cancel`."""

    ids: Collection[int] | None
    """Change only jobs with these ids. Pass a dry run's `ids` to limit the change to the jobs that it found."""
    limit: int | None
    """The maximum number of jobs to change, the oldest first. The default is all."""
    dry_run: bool
    """Change nothing, and return what would be changed."""
    progress: Callable[[int], object] | None
    """Called after each step of 200 jobs with the number changed so far. If it raises, the change stops there."""


def checked_filter(
    *,
    state: State | str | None = None,
    job: str | None = None,
    queue: str | None = None,
    category: str | None = None,
    key: str | None = None,
    error: str | None = None,
    older_than: Duration | None = None,
    since: Duration | None = None,
    lock: str | None = None,
    worker: str | None = None,
    batch: int | None = None,
    waiting: bool = False,
    search: str | None = None,
    search_payloads: bool = True,
) -> Filter:
    """Check the filters. Raises ArgumentError."""
    texts = {"state": state, "job": job, "queue": queue, "category": category, "key": key, "error": error}
    texts |= {"lock": lock, "worker": worker, "search": search}
    for name, value in texts.items():
        if value is not None and not isinstance(value, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
            raise ArgumentError(f"{name} is {shown(value)}, not a str; give a string")
        if value is not None and ("\0" in value or not _is_utf8(value)):  # some drivers would raise their own error
            raise ArgumentError(f"{name} is {shown(value)}, with a NUL or a lone surrogate in it; no job has one")
    if state is not None and state not in (*State, *Phase):
        raise ArgumentError(f"state is {shown(state)}; the states are {', '.join((*State, *Phase))}")
    phase = Phase(state) if state in tuple(Phase) else None
    if phase is not None:
        state = State.PENDING
    return Filter(
        state=None if state is None else State(state),
        job=job,
        queue=queue,
        category=category,
        key=key,
        error=error,
        older_than=_age(older_than, "older_than"),
        since=_age(since, "since"),
        phase=phase,
        lock=lock,
        worker=worker,
        batch=None if batch is None else checked_number(batch, what="batch", high=MAX_ID),
        waiting=True if waiting else None,
        search=None if search is None else TextSearch(_words(search), search_payloads),
    )


def _words(search: str) -> tuple[str, ...]:
    if not search.strip():  # a blank search would match all jobs, even in a purge
        raise ArgumentError("search is blank; give at least one word, or leave it out")
    if len(search) > SEARCH_LENGTH:
        raise ArgumentError(f"search has {len(search):,} characters; give at most {SEARCH_LENGTH}")
    return tuple(dict.fromkeys(search.split()))


def _age(age: Duration | None, what: str) -> timedelta | None:
    if age is None:
        return None
    return check_span(age, what=what, low=timedelta(0), high=MAX_DELAY, error_class=ArgumentError)


def _is_utf8(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def checked_after(after: int | None) -> int | None:
    """Validate a pagination cursor."""
    return None if after is None else check_int(after, what="after", low=0, high=MAX_ID, error_class=ArgumentError)


def checked_id(id: int) -> int:
    """Check a job's id."""
    if type(id) is not int:
        raise ArgumentError(f"id is {shown(id)}, not an int; give the id that the enqueue returned")
    return id


def checked_ids(ids: Collection[int] | None) -> tuple[int, ...] | None:
    """Validate job ids, and return them sorted."""
    if ids is None:
        return None
    if not isinstance(ids, Collection):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f"ids is {shown(ids)}; give a list of job ids")
    return tuple(sorted({check_int(id, what="an id", low=0, high=MAX_ID, error_class=ArgumentError) for id in ids}))


def checked_limit(limit: int) -> int:
    """Validate a page size."""
    return check_int(limit, what="limit", low=1, high=LIMIT_MAX, error_class=ArgumentError)


def checked_max(limit: int | None) -> int | None:
    """Validate the maximum number of jobs to change. None means all."""
    return None if limit is None else check_int(limit, what="limit", low=1, high=MAX_ID, error_class=ArgumentError)


def checked_number(value: int, *, what: str, high: int) -> int:
    """Validate a concurrency or a rate."""
    return check_int(value, what=what, low=0, high=high, error_class=ArgumentError)


def checked_by(by: str | None) -> str | None:
    """Check the name for the audit log."""
    return None if by is None else check_text(by, what="by", high=BY_BYTES, error_class=ArgumentError)


def checked_queue(name: str) -> str:
    """Check a queue's name, as an enqueue does."""
    return check_text(name, what="queue", high=QUEUE_BYTES, error_class=ArgumentError)


def checked_timeout(timeout: Duration) -> timedelta:
    """Validate a timeout."""
    return check_span(timeout, what="timeout", low=timedelta(0), high=MAX_DELAY, error_class=ArgumentError)
