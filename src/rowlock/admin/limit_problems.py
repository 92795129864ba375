"""Report the limits that keep jobs from starting."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from operator import attrgetter

from sqlalchemy.engine import Connection

from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.helpers.durations import humanize
from rowlock.model.helpers.validation import pluralize
from rowlock.store import workers
from rowlock.store.admin.counts import OTHERS
from rowlock.store.admin.stalled import Parked
from rowlock.store.jobs.capacity import LimitValues, read_numbers
from rowlock.store.sql_context import SqlContext


def limit_problems(
    conn: Connection, db: SqlContext, parked: Sequence[Parked], now: datetime, max_wait: timedelta
) -> Iterator[Problem]:
    """Yield a problem for each limit that lets no job start, or that a job has waited for longer than `max_wait`."""
    limits = read_numbers(conn, db)
    by_limit = dict[str, list[Parked]]()
    for each in parked:
        if each.limit:
            by_limit.setdefault(each.limit, []).append(each)
    served = workers.live_slots(workers.list_(conn, db) if by_limit else ()).keys()
    for name in sorted(limits.keys() | by_limit.keys()):
        wait_lists = by_limit.get(name, [])
        values = limits.get(name)
        first = min(wait_lists, key=attrgetter("oldest"), default=None)
        count = sum(each.jobs for each in wait_lists)
        late_queues = {each.queue for each in wait_lists if now - each.oldest > max_wait}
        command = ("jobs", "explain", str(first.id)) if first else ()
        if values is None:
            state = "isn't declared by any worker"
            advice = "Start a worker that declares it."
        elif values.is_set and 0 in (values.concurrency, values.rate):
            state = "is set to 0"
            advice = "Reset it to let these jobs run. The audit log says who set it."
            command = ("limits", "reset", name)
        elif served and any(queue in served or queue == OTHERS for queue in late_queues):  # else they wait for a worker
            state = f"is full ({_format_limit(values)})"
            advice = "Raise the limit, or enqueue fewer jobs. More workers won't help."
        else:
            continue
        waiting = f", with {pluralize(count, 'job')} waiting for up to {humanize(now - first.oldest)}" if first else ""
        yield Problem(
            ProblemKind.FULL_LIMIT,
            f"Limit {name!r} {state}{waiting}",
            advice,
            command,
            needs_attention=bool(late_queues),
            count=count,
            limit=name,
            job_id=first.id if first else None,
        )


def _format_limit(values: LimitValues) -> str:
    allowed = [] if values.concurrency is None else [f"{values.concurrency:,} at once"]
    if values.rate is not None:
        allowed.append(f"{values.rate:,} in {humanize(timedelta(milliseconds=values.every_ms or 0))}")
    return ", ".join(allowed)
