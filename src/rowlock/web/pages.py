"""The dashboard's views and form handlers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, cast
from zoneinfo import ZoneInfo

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import JobFilter, checked_filter
from rowlock.admin.queues import QueueInfo
from rowlock.errors import InvalidState, KeyTaken, NotFound
from rowlock.features.batches import sql as batch_store
from rowlock.features.schedules.cron import Cron
from rowlock.features.schedules.operations import ScheduleInfo, ScheduleState
from rowlock.model.settlement import State
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.failures import Failure
from rowlock.store.admin.records import JobRecord, below_newest, list_, matching
from rowlock.store.db import in_snapshot
from rowlock.store.failed_attempts import FailedAttempt
from rowlock.store.history import history
from rowlock.web.chart import bars
from rowlock.web.page import FAILED, Page
from rowlock.web.redaction import visible_attempt, visible_explanation, visible_failure, visible_record
from rowlock.web.words import explained, headers, job_count, readable

LIVE = (State.PENDING, State.RUNNING, *FAILED)
PAGE = 50
"""The maximum number of rows of a list."""
SEARCHED = 100_000
"""How many of the newest jobs a filter scans. The filter columns have no index."""
QUARTERS = 96
"""The number of 15-minute intervals in the overview's chart: one day."""
DESERTED = timedelta(seconds=10)
"""The overview warns if jobs are overdue by this much and no worker is alive."""
MAX_CHANGED = 10_000
"""The maximum number of jobs that one click changes."""
TRIED = 1_000
"""Up to this many jobs, a preview uses an exact dry run. For more, that would be too slow."""
FILTERS = ("state", "job", "queue", "category", "error", "key", "older_than")
ACTIONS = {
    State.PENDING: ("cancel",),
    State.RUNNING: ("cancel",),
    State.DEAD: ("replay", "purge"),
    State.BLOCKED: ("release", "replay", "purge"),
}
"""The actions for jobs in each state, the most common first."""
DONE = {
    "replay": "replayed",
    "release": "will run",
    "purge": "purged",
    "cancel": "cancelled, or asked to stop",
}


# --- reading -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class QueueRow:
    """A queue with its job counts."""

    info: QueueInfo
    due: int
    later: int
    running: int
    failed: int
    oldest: datetime | None


def _queue_row(info: QueueInfo) -> QueueRow:
    counts = {count.state: count for count in info.counts}
    pending = counts.get(State.PENDING)
    due, later = (pending.count - pending.future, pending.future) if pending else (0, 0)
    running, *failed = (counts[state].count if state in counts else 0 for state in (State.RUNNING, *FAILED))
    return QueueRow(info, due, later, running, sum(failed), pending and pending.oldest)


def _queue_rows(page: Page) -> list[QueueRow]:
    rows = [_queue_row(info) for info in page.views.queues.list(states=LIVE, database=page.database)]
    page.failed = sum(row.failed for row in rows)
    return rows


def _schedules(page: Page) -> list[ScheduleInfo]:
    databases = page.views.program.databases
    wanted = page.database or (next(iter(databases)) if len(databases) == 1 else "default")
    return [info for info in page.views.schedules.list() if info.database == wanted]


def overview(page: Page) -> Response:
    """Show the overview: failures first, then the backlog of each queue."""
    queues = _queue_rows(page)
    quarters = page.db.run(history, QUARTERS)
    oldest = min((queue.oldest for queue in queues if queue.oldest), default=None)
    workers = sum(worker.is_alive for worker in page.views.workers.list(database=page.database))
    return page.draw(
        "overview.html",
        quarters=quarters,
        bars=bars(quarters),
        queues=queues,
        due=sum(queue.due for queue in queues),
        later=sum(queue.later for queue in queues),
        running=sum(queue.running for queue in queues),
        oldest=oldest,
        workers=workers,
        # A heartbeat can be missing for a moment, so warn only if jobs are overdue, too.
        deserted=not workers and oldest is not None and datetime.now(UTC) - oldest > DESERTED,
        failures=_failures(page),
        changed=[info for info in _schedules(page) if info.state is ScheduleState.CHANGED],
    )


def _failures(page: Page) -> list[Failure]:
    return [visible_failure(page.access, each) for each in page.views.jobs.failures(database=page.database)]


def failures(page: Page) -> Response:
    """Show dead and blocked records, grouped by job and error."""
    return page.draw("failures.html", failures=_failures(page))


def _filter(page: Page) -> JobFilter:
    given = {name: value for name in FILTERS if (value := page.asked(name))}
    return cast("JobFilter", given)


def jobs(page: Page) -> Response:
    """List records. The filters are in the URL, so that a link shows the same to others."""
    filter, after, db = _filter(page), _whole(page.asked("after")), page.db
    wanted, floor = checked_filter(**filter), 0
    if filter.keys() - {"state"} and wanted.state in {None, State.SUCCEEDED} and not page.asked("all"):
        floor = db.run(below_newest, SEARCHED)
    found = db.run(in_snapshot(list_), wanted, limit=PAGE, after=after, above=floor)
    counts: dict[State, tuple[int, bool]] = dict.fromkeys(State, (0, False))
    for each in page.views.jobs.counts(database=page.database):
        count, estimated = counts[each.state]
        counts[each.state] = (count + each.count, estimated or each.estimated)
    page.failed = sum(counts[state][0] for state in FAILED)
    return page.draw(
        "jobs.html",
        found=replace(found, items=[visible_record(page.access, each) for each in found.items]),
        searched=SEARCHED if floor and not found.next else None,
        counts=counts,
        filter=filter,
        actions=ACTIONS.get(State(filter.get("state") or State.SUCCEEDED), ()),
        names=sorted({job.name for job in page.views.program.declared_jobs.values()}),
        now=datetime.now(UTC),
    )


def _whole(text: str | None) -> int | None:
    if text is None or (text.isascii() and text.isdigit()):
        return None if text is None else int(text)
    raise HTTPException(400, f"{text[:20]!r} isn't a whole number.")


@dataclass(frozen=True)
class Step:
    """An attempt in a record's timeline."""

    number: int
    state: State | None
    """None for a failed attempt, whose details are in `failed`."""
    at: datetime | None
    took: timedelta | None
    worker: str | None
    failed: FailedAttempt | None = None


def _steps(record: JobRecord, failed: tuple[FailedAttempt, ...]) -> list[Step]:
    steps = [
        Step(each.attempt, None, each.ended_at, each.started_at and each.ended_at - each.started_at, each.worker, each)
        for each in failed
    ]
    if record.state in {State.RUNNING, State.SUCCEEDED} and record.claimed_at:
        took = record.finished_at and record.finished_at - record.claimed_at
        at = record.finished_at or record.claimed_at
        steps.insert(0, Step(record.attempt, record.state, at, took, record.claimed_by))
    return steps


def job(page: Page) -> Response:
    """Show one record: what happened, what happens next, and its attempts."""
    id, records = int(page.path["id"]), page.views.jobs
    record = visible_record(page.access, records.get(id, database=page.database))
    why = records.explain(id, error_text=page.access.payloads, database=page.database)
    said, more = explained(visible_explanation(page.access, why), record)
    attempts = records.attempts(id, limit=100, database=page.database)
    stored: dict[str, str] = {}
    if page.asked("show") and not page.access.payloads:
        raise HTTPException(403, f"{page.access.name} may not see arguments and results.")
    if page.asked("show"):
        stored["Arguments"] = readable(records.payload(id, database=page.database))
        if (result := records.result(id, database=page.database)) is not None:
            stored["Result"] = readable(result)
    return page.draw(
        "job.html",
        record=record,
        said=said,
        more=more,
        steps=_steps(record, tuple(visible_attempt(page.access, each) for each in attempts)),
        stored=stored,
        limit=timedelta(milliseconds=record.timeout_ms),
        headers=headers(record),
        batches=page.db.run(batch_store.of_record, id),
        actions=ACTIONS.get(record.state, ()),
    )


def batches(page: Page) -> Response:
    """List the batches, the newest first."""
    found = page.db.run(batch_store.newest, _whole(page.asked("after")), PAGE + 1)
    return page.draw("batches.html", batches=found[:PAGE], next=found[PAGE - 1].id if len(found) > PAGE else None)


def batch(page: Page) -> Response:
    """Show one batch, and how its records have ended."""
    return page.draw("batch.html", batch=page.db.run(in_snapshot(batch_store.get), int(page.path["id"])))


def queues(page: Page) -> Response:
    """List the queues."""
    return page.draw("queues.html", queues=_queue_rows(page))


def schedules(page: Page) -> Response:
    """List the schedules, with their next times."""
    now = datetime.now(UTC)
    rows: list[tuple[ScheduleInfo, str | None, list[datetime]]] = []
    for info in _schedules(page):
        job = page.views.program.declared_jobs.get(info.name)
        cron = job and job.schedule and job.schedule.cron
        rows.append((info, cron and cron.describe(), _next(cron, now) if cron else []))
    return page.draw("schedules.html", schedules=rows)


def _next(cron: Cron, now: datetime) -> list[datetime]:
    return [each.astimezone(ZoneInfo(cron.timezone)) for each in islice(cron.between(now), 2)]


def limits(page: Page) -> Response:
    """List the limits."""
    return page.draw("limits.html", limits=page.views.limits.list(database=page.database))


def workers(page: Page) -> Response:
    """List the worker processes, and what they do."""
    return page.draw("workers.html", workers=page.views.workers.list(database=page.database))


def audit(page: Page) -> Response:
    """List what operators did."""
    by, after = page.asked("by"), _whole(page.asked("after"))
    return page.draw("audit.html", found=page.views.audit.list(by=by, after=after, database=page.database), by=by)


# --- changing ------------------------------------------------------------------------------------------------


def _action(page: Page) -> str:
    action = page.asked("action") or ""
    if action not in DONE:
        raise HTTPException(400, "There is no such action.")
    return action


def preview(page: Page) -> Response:
    """Show how many jobs an action would change, and ask for confirmation."""
    if not page.access.act:
        raise HTTPException(403, f"{page.access.name} may read the dashboard, but not change anything.")
    action, ids, filter = _action(page), page.asked_ids(), _filter(page)
    found = ids
    if not ids:
        wanted = checked_filter(**filter)
        found = [] if wanted.state is None else page.db.run(matching, wanted, wanted.state, MAX_CHANGED + 1)
        if len(found) <= TRIED:
            dry: BulkResult = _method(page, action)(
                dry_run=True, limit=MAX_CHANGED + 1, database=page.database, **filter
            )
            found = dry.ids
    previewed = " ".join(map(str, found[:MAX_CHANGED]))
    return page.draw(
        "change.html", action=action, ids=ids, previewed=previewed, filter=filter, count=len(found), most=MAX_CHANGED
    )


def change(page: Page) -> Response:
    """Apply an action to the selected jobs, or to the previewed jobs that still match the filter."""
    action, ids, filter = _action(page), page.asked_ids(), _filter(page)
    method = _method(page, action)
    if previewed := page.previewed_ids():
        done: BulkResult = method(ids=previewed, by=page.by, database=page.database, **filter)
        said = _told(action, done)
        if skipped := len(previewed) - done.count - done.conflicts:
            said += f" {job_count(skipped)} had changed since the preview, or can't be changed this way."
        return page.back("/jobs", said, **filter)
    if not ids:
        raise HTTPException(400, "Choose the jobs first.")
    count = conflicts = unknown = 0
    left: list[str] = []
    for id in ids:
        try:
            found = method(id, by=page.by, database=page.database)
        except KeyTaken:
            conflicts += 1
        except (InvalidState, NotFound) as error:
            left.append(str(error))
        else:
            count += 1
            unknown += found.unknown if isinstance(found, BulkResult) else 0
    said = " ".join([_told(action, BulkResult(count, conflicts, unknown)), *(f"{each}." for each in left[:3])])
    if len(ids) == 1 and action != "purge":
        return page.back(f"/jobs/{ids[0]}", said)
    return page.back("/jobs", said, **filter)


def _method(page: Page, action: str) -> Callable[..., Any]:
    return getattr(page.views.jobs, action)


def _told(action: str, done: BulkResult) -> str:
    said = [f"{job_count(done.count)} {DONE[action]}."]
    if done.conflicts:
        said.append(f"{job_count(done.conflicts)} stayed, because newer ones have taken their keys.")
    if done.unknown:
        said.append(f"{job_count(done.unknown)} will wait for a program that knows their name and signature.")
    return " ".join(said)


def change_queue(page: Page) -> Response:
    """Pause or resume a queue."""
    name, pausing = page.asked("name") or "", page.asked("action") == "pause"
    change = page.views.queues.pause if pausing else page.views.queues.resume
    change(name, by=page.by, database=page.database)
    said = "is paused. Running jobs will finish" if pausing else "goes on"
    return page.back("/queues", f"Queue {name} {said}.")


def change_limit(page: Page) -> Response:
    """Override a limit, or reset it to its declared values."""
    name, does = page.asked("name") or "", page.views.limits
    if page.asked("action") == "reset":
        does.reset(name, by=page.by, database=page.database)
        return page.back("/limits", f"Limit {name} is as the program declares it.")
    concurrency, rate = _whole(page.asked("concurrency")), _whole(page.asked("rate"))
    does.set(name, concurrency=concurrency, rate=rate, by=page.by, database=page.database)
    return page.back("/limits", f"Limit {name} is changed.")


def change_schedule(page: Page) -> Response:
    """Run, pause, resume, accept or forget a schedule."""
    name, action, does = page.asked("name") or "", page.asked("action"), page.views.schedules
    match action:
        case "run":
            return page.back(f"/jobs/{does.run(name, by=page.by)}", "This extra job runs as soon as a worker is free.")
        case "pause":
            does.pause(name, by=page.by)
            said = "is paused"
        case "resume":
            does.resume(name, by=page.by)
            said = "goes on"
        case "accept":
            does.accept(name, by=page.by)
            said = "follows its new times"
        case "forget":
            does.forget(name, by=page.by, database=page.database)
            said = "is forgotten"
        case _:
            raise HTTPException(400, "There is no such action.")
    return page.back("/schedules", f"{name} {said}.")
