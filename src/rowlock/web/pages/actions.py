"""Actions on jobs, and their previews."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.admin.filters import checked_filter
from rowlock.errors import InvalidState, KeyTaken, NotFound
from rowlock.model.settlement import Phase, State
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.records import matching
from rowlock.web.id_list import MAX_IDS, pack, unpack
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import job_filter, whole_number
from rowlock.web.words import job_count

MAX_CHANGED = 10_000
"""The maximum number of jobs that one request changes. A larger purge continues with further requests."""
MAX_DRY_RUN = 1_000
"""Up to this many jobs, a preview uses an exact dry run. For more, that would be too slow."""
_OFFERED = {
    State.PENDING: ("run_now", "cancel"),
    State.SUCCEEDED: ("rerun",),
    State.CANCELLED: ("replay",),
    State.RUNNING: ("cancel",),
    State.DEAD: ("replay", "purge"),
    State.BLOCKED: ("replay_runnable", "replay", "purge"),
}
"""The actions for jobs in each state, the most common first."""
DONE = {
    "replay": "replayed",
    "replay_runnable": "will run",
    "purge": "purged",
    "run_now": "made due",
    "rerun": "enqueued again",
    "cancel": "cancelled, or asked to stop",
}


def actions_for(state: State | None, *, is_due: bool) -> list[str]:
    """Return the actions to offer for jobs in this state."""
    return [] if state is None else [each for each in _OFFERED[state] if not (is_due and each == "run_now")]


def _action(page: PageContext) -> str:
    action = page.param("action") or ""
    if action not in DONE:
        raise HTTPException(400, "There is no such action.")
    return action


def preview(page: PageContext) -> Response:
    """Show how many jobs an action would change, and ask for confirmation."""
    if not page.access.act:
        raise HTTPException(403, f"{page.access.name} may read the dashboard, but not change anything.")
    action, ids, filter = _action(page), page.selected_ids(), job_filter(page)
    max_jobs = MAX_IDS if action == "purge" else MAX_CHANGED
    wanted, conflicts = checked_filter(**filter), 0
    found = ids or None
    # For these two actions, the state alone doesn't say whether a job can be changed.
    is_selective = action == "replay_runnable" or (action == "run_now" and wanted.phase in {None, Phase.DUE})
    if not ids and wanted.state is not None and action in _OFFERED[wanted.state] and not is_selective:
        found = page.db.run(matching, wanted, wanted.state, max_jobs + 1)
    if ids or found is None or len(found) <= MAX_DRY_RUN:
        method = _method(page, action)
        dry: BulkResult = method(ids=found, dry_run=True, limit=max_jobs + 1, database=page.database, **filter)
        found, conflicts = list(dry.ids), dry.conflicts
    return page.render(
        "change.html",
        action=action,
        ids=ids,
        previewed=pack(found[:max_jobs]),
        filter=filter,
        count=len(found),
        conflicts=conflicts,
        max_jobs=max_jobs,
    )


def _change_previewed(page: PageContext, action: str, previewed: list[int]) -> Response:
    """Apply the action to the next chunk of previewed jobs. If more remain, show a progress form that continues."""
    filter, ids, rest = job_filter(page), previewed[:MAX_CHANGED], previewed[MAX_CHANGED:]
    done: BulkResult = _method(page, action)(ids=ids, by=page.by, database=page.database, **filter)
    changed = (whole_number(page.param("changed")) or 0) + done.count
    skipped = (whole_number(page.param("skipped")) or 0) + len(ids) - done.count - done.conflicts
    if rest:
        return page.render(
            "change_progress.html",
            action=action,
            done=DONE[action],
            filter=filter,
            previewed=pack(rest),
            changed=changed,
            skipped=skipped,
            total=changed + skipped + len(rest),
        )
    message = _describe(action, replace(done, count=changed))
    if skipped:
        message += f" {job_count(skipped)} had changed since the preview, or can't be changed this way."
    if len(ids) == done.count == 1 and action != "purge":
        return page.redirect(f"/jobs/{(done.new_ids or ids)[0]}", message)
    return page.redirect("/jobs", message, **filter)


def change(page: PageContext) -> Response:
    """Apply an action to the previewed jobs that still match the filter, or to one job without a preview."""
    action, ids = _action(page), page.selected_ids()
    if previewed := page.param("previewed"):
        return _change_previewed(page, action, unpack(previewed))
    if len(ids) != 1:
        raise HTTPException(400, "Choose one job, or open the preview first.")
    try:
        done = _method(page, action)(ids[0], by=page.by, database=page.database)
    except KeyTaken:
        message = _describe(action, BulkResult(0, 1))
    except (InvalidState, NotFound) as error:
        message = f"{_describe(action, BulkResult(0, 0))} {error}."
    else:
        message = _describe(action, done if isinstance(done, BulkResult) else BulkResult(1, 0))
    return page.redirect("/jobs" if action == "purge" else f"/jobs/{ids[0]}", message)


def _method(page: PageContext, action: str) -> Callable[..., Any]:
    jobs = page.views.jobs
    return partial(jobs.replay, runnable=True) if action == "replay_runnable" else getattr(jobs, action)


def _describe(action: str, done: BulkResult) -> str:
    message = [f"{job_count(done.count)} {DONE[action]}."]
    if done.conflicts:
        message.append(f"{job_count(done.conflicts)} stayed, because newer ones have taken their keys.")
    if done.unknown:
        message.append(f"{job_count(done.unknown)} will wait for a program that knows their name and signature.")
    return " ".join(message)
