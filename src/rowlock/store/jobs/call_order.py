"""Let the jobs of one enqueue start in the order of its calls.

Claims go by `run_at` and then by id, so one of the two must follow the calls. A server inserts jobs sorted by name and
key, so that two enqueues can't deadlock. There, each job is due a microsecond after the one before. That is less than
its insert takes, so all are due in time, and before the jobs of the next enqueue.

Python's clock may stand still, so on SQLite and under a test clock, jobs are inserted in the order of their calls.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from rowlock.model.jobs.enqueue_options import EnqueueRequest
from rowlock.model.jobs.job import Job

type Order = Sequence[Job[Any, Any]]
"""The job of each call, in the order of the calls."""
TICK = timedelta(microseconds=1)
"""The smallest difference between two stored times."""
_LAST_BUT_ONE = datetime.max.replace(tzinfo=UTC) - TICK


def in_call_order[T](order: Order, by_job: Mapping[Job[Any, Any], Iterable[T]]) -> list[T]:
    """Return values that are grouped by job in the order of their calls."""
    if len(by_job) == 1:
        return list(by_job[order[0]])
    remaining = {job: iter(of_job) for job, of_job in by_job.items()}
    return [next(remaining[job]) for job in order]


def due_times(
    order: Order, requests: Mapping[Job[Any, Any], Sequence[EnqueueRequest]], now: datetime
) -> dict[Job[Any, Any], list[datetime]]:
    """Return when each request is due. Of those that ask for the same time, each comes a tick after the one before."""
    times: dict[Job[Any, Any], list[datetime]] = {job: [] for job in requests}
    latest: dict[datetime, datetime] = {}
    for job, request in zip(order, in_call_order(order, requests), strict=True):
        wanted = _wanted_time(request, now)
        before = latest.get(wanted)
        latest[wanted] = due = wanted if before is None else min(before, _LAST_BUT_ONE) + TICK
        times[job].append(due)
    return times


def _wanted_time(request: EnqueueRequest, now: datetime) -> datetime:
    if request.delay_ms is not None:
        return now + timedelta(milliseconds=request.delay_ms)
    return now if request.run_at is None else max(request.run_at, now)
