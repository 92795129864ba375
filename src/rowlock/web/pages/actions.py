"""Actions on jobs, and their previews."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_filter
from rowlock.errors import InvalidState, KeyTaken, NotFound
from rowlock.model.settlement import State
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.records import matching
from rowlock.web.page import Page
from rowlock.web.pages.parameters import job_filter
from rowlock.web.words import job_count

MAX_CHANGED = 10_000
"""The maximum number of jobs that one click changes."""
TRIED = 1_000
"""Up to this many jobs, a preview uses an exact dry run. For more, that would be too slow."""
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


def _action(page: Page) -> str:
    action = page.asked("action") or ""
    if action not in DONE:
        raise HTTPException(400, "There is no such action.")
    return action


def preview(page: Page) -> Response:
    """Show how many jobs an action would change, and ask for confirmation."""
    if not page.access.act:
        raise HTTPException(403, f"{page.access.name} may read the dashboard, but not change anything.")
    action, ids, filter = _action(page), page.asked_ids(), job_filter(page)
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
    action, ids, filter = _action(page), page.asked_ids(), job_filter(page)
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
