"""Finds chords that can't end, for `app.status()`. Celery would check them once a second, forever."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, cast

from celery.result import result_from_tuple

from rowlock import App, adapters
from rowlock.celery.message import TaskPayload
from rowlock.types import Problem, ProblemKind

UNLOCK = "celery.chord_unlock"
MIN_CHECKS = 5
"""How often Celery has checked a chord before it is examined. Most chords have ended by then."""
MAX_CHORDS = 10


def stuck_chords(celery: Any, app: App, database: str) -> Iterator[Problem]:
    """Yield a problem for each of the latest chords whose next member has no result, and no job that would store it."""
    checks = [
        each
        for state in ("running", "pending")
        for each in app.jobs.list(job=UNLOCK, state=state, limit=MAX_CHORDS, database=database).items
    ]
    for id, check in {(each.key or "").rpartition(":")[0]: each for each in checks}.items():
        with suppress(Exception):  # a result backend that fails must not hide the rest of the status
            stored = TaskPayload.parse(app.jobs.payload(check.id, database=database))
            if stored.message["headers"].get("retries", 0) < MIN_CHECKS:
                continue
            request = stored.request(celery, UNLOCK, queue=check.queue, hostname="")
            members = (result_from_tuple(each, celery) for each in request.kwargs["result"])
            member = next((each for each in cast("Iterator[Any]", members) if not each.ready()), None)
            if member is not None and not _may_come(app, member, id, database) and not member.ready():
                yield Problem(
                    ProblemKind.STUCK_WAIT,
                    f"A chord can't end, because its task {member.id} has no result and no job",
                    "The task was cancelled or never sent, or its result is gone. Cancel the chord's check with "
                    f"`celery.control.revoke({id!r})`.",
                    ("jobs", "list", "--search", member.id),
                    count=1,
                    job=UNLOCK,
                    job_id=check.id,
                )


def _may_come(app: App, member: Any, check_id: str, database: str) -> bool:
    """Return whether an unfinished job is this task, or may still send it."""
    task = member
    while task is not None:  # the earlier tasks of its chain
        if adapters.unfinished_jobs(app, task.id, database=database):
            return True
        task = task.parent
    # A chain that has replaced the task names it only in its messages. Its job may start between two searches.
    for state in ("pending", "running", "pending"):
        page = app.jobs.list(state=state, search=member.id[:200], timeout=0.2, database=database)
        if page.next is not None or any(not (each.key or "").startswith(check_id) for each in page.items):
            return True
    return False
