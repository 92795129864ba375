"""The overview page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from time import monotonic
from typing import Any, NamedTuple

from sqlalchemy.engine import Connection
from starlette.responses import Response

from rowlock.admin.diagnosis import dead_letters
from rowlock.admin.queues import QueueInfo, job_queues, table_queues
from rowlock.admin.schemas.problems import merge_problems
from rowlock.admin.schemas.sums import sum_failures, sum_queues
from rowlock.admin.status import Status, by_urgency, database_status, unreadable
from rowlock.model.problems import Problem, ProblemKind
from rowlock.model.settlement import State
from rowlock.store.admin.failures import Failure, failures
from rowlock.store.database import Database
from rowlock.store.history import QUARTER, Period, history
from rowlock.store.workers import live_slots
from rowlock.web.chart import throughput
from rowlock.web.page import FAILED, PageContext
from rowlock.web.pages.queues import live_workers
from rowlock.web.redaction import visible_failure
from rowlock.worker.application import AppView

QUARTERS = Period(96, QUARTER)
"""The period of the overview's chart: one day."""
_READ_NOW = (ProblemKind.BLOCKED, ProblemKind.DEAD)


class _Facts(NamedTuple):
    queues: Sequence[QueueInfo]
    failures: Sequence[Failure]


def overview(page: PageContext) -> Response:
    """Show the overview: the diagnosis first, then the backlog of each queue."""
    if page.scope.has_several:
        return _of_all_schemas(page)
    found = page.db.run(database_status, page.views.app)
    # For a schema, "all schemas" is one click away. It merges their problems.
    others = page.visible.keys() - {found.name} - {db.name for db in page.schemas if page.is_one_schema}
    status = page.views.status.get() if others else Status((), ())
    return _render(
        page,
        {found.name: _Facts(found.queues, found.failures)},
        found.problems,
        elsewhere=status
        and [each for each in _by_database(status) if each.needs_attention and each.database in others],
        chart=throughput(page.db.run(history, QUARTERS)),
        workers=found.workers,
        slots=found.slots,
    )


def _of_all_schemas(page: PageContext) -> Response:
    """Read the counts and failures now. The other checks take many statements for each schema, so they are cached."""
    started, scope = monotonic(), page.scope
    facts, workers = scope.read(_facts, page.views.app), live_workers(page)
    status = page.views.status.get(monotonic() - started)
    cached = [] if status is None else list(_by_database(status))
    problems = [each for each in cached if each.database in facts and (each.table or each.kind not in _READ_NOW)]
    problems += [replace(each, database=name) for name in facts for each in dead_letters(facts[name].failures)]
    problems += [unreadable(scope.databases[name], error) for name, error in scope.failed.items()]
    others = page.visible.keys() - scope.databases.keys()
    return _render(
        page,
        facts,
        by_urgency(merge_problems(problems, {name: each.failures for name, each in facts.items()})),
        elsewhere=status and [each for each in cached if each.needs_attention and each.database in others],
        chart=None,
        workers=len(workers),
        slots=live_slots(workers),
    )


def _facts(conn: Connection, db: Database, app: AppView) -> _Facts:
    queues = job_queues(conn, db, app, (State.PENDING, State.RUNNING))
    groups = failures(conn, db, retrying=any(each.pending.retrying for each in queues))
    return _Facts(queues + table_queues(conn, db, app, tuple(State)), groups)


def _by_database(status: Status) -> Iterator[Problem]:
    """Yield the problems of each database. Those of `status.problems` can name schemas that the user may not see."""
    for database in status.databases:
        yield from database.problems
    yield from status.unreadable


def _render(page: PageContext, facts: Mapping[str, _Facts], problems: Sequence[Problem], **values: Any) -> Response:
    queues = sum_queues({name: each.queues for name, each in facts.items()})
    groups = sum_failures({name: each.failures for name, each in facts.items()})
    pending = [each.pending for each, _ in queues]
    return page.render(
        "overview.html",
        problems=[(each, _address(page, each)) for each in problems],
        failures=[visible_failure(page.access, each) for each in groups],
        queues=queues,
        pending={phase: sum(getattr(each, phase) for each in pending) for phase in ("due", "retrying", "scheduled")},
        running=sum(each.running for each, _ in queues),
        oldest=min((each.oldest for each in pending if each.oldest), default=None),
        due_rows=sum(each.pending.due for each, _ in queues if each.table),
        badge=sum(each.count for each in groups if each.state in FAILED) + sum(each.dead for each, _ in queues),
        **values,
    )


def _address(page: PageContext, problem: Problem) -> str:
    """Return the URL of the page that shows a problem's cause."""
    match problem.kind:
        case ProblemKind.NO_WORKERS:
            return page.url("/workers")
        case ProblemKind.UNSERVED_QUEUE | ProblemKind.BACKLOG if problem.table is None:
            return page.url("/jobs", state="due", queue=problem.queue)
        case (
            ProblemKind.UNKNOWN_JOB
            | ProblemKind.OVERRUN
            | ProblemKind.HELD_LOCK
            | ProblemKind.STUCK_WAIT
            | ProblemKind.SKIPPING_SCHEDULE
        ):
            return page.url_in(problem.database, f"/jobs/{problem.job_id}")
        case ProblemKind.FAILURE_RATE | ProblemKind.RETRYING | ProblemKind.BLOCKED | ProblemKind.DEAD:
            return page.url("/failures")
        case ProblemKind.CHANGED_SCHEDULE | ProblemKind.BROKEN_SCHEDULE | ProblemKind.LATE_SCHEDULE:
            return page.url_in(problem.database, "/schedules")
        case ProblemKind.HELD_SUCCESSOR:
            return page.url_in(problem.database, f"/jobs/{problem.job_id}" if problem.job_id else "/workers")
        case ProblemKind.PAUSED_SCHEDULE:
            return page.url_in(problem.database, "/schedules")
        case ProblemKind.FULL_LIMIT:
            return page.url("/limits")
        case ProblemKind.STUCK_BATCH:
            return page.url_in(problem.database, "/batches")
        case ProblemKind.UNREADABLE | ProblemKind.UNREADABLE_ROW if problem.table is None:
            return page.url_in(problem.database, "/queues")
        case _:
            return page.url("/queues")
