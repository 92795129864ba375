"""The list of jobs in Django's admin. It reads `app.jobs`, because a `ChangeList` would count the whole table."""

from contextvars import copy_context
from datetime import UTC, datetime
from functools import partial, wraps
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path

from rowlock.django.models import Job
from rowlock.django.views import access_of, is_in_tenant, non_atomic
from rowlock.errors import ArgumentError, RowlockError
from rowlock.web.notices import NOT_LOGGED_IN
lazy from rowlock.admin.changes import JobChange, Plan, notices
lazy from rowlock.admin.schemas.scope import Scope
lazy from rowlock.django.application import get_app
lazy from rowlock.django.task_job import django_time
lazy from rowlock.model.attempts.settlement import State
lazy from rowlock.model.helpers.validation import parsed_id, pluralize
lazy from rowlock.store.admin.audit import Action
lazy from rowlock.store.admin.records import Page, state_with_warning
lazy from rowlock.store.connections.registry import database_to_list

PAGE_SIZE = 100
FAILING = "failing"
"""The choice among the states that lists the jobs that have failed and are tried again."""


@admin.register(Job)
class JobAdmin(admin.ModelAdmin):
    """Lists, replays and cancels jobs. Each job links to its page in the dashboard."""

    def get_urls(self) -> list[Any]:
        """Replace the list's view. The standard views find no job, but code that visits all admins expects them."""
        guarded = self.admin_site.admin_view(self.changelist_view)

        @wraps(guarded)
        def view(request: Any) -> Any:
            if request.method == "POST" and not self.admin_site.has_permission(request):
                messages.warning(request, NOT_LOGGED_IN)  # the admin's login page shows it
            return guarded(request)

        return [path("", non_atomic(view)), *super().get_urls()]

    def has_module_permission(self, request: Any) -> bool:
        """Return whether the admin's index links to the jobs."""
        return not is_in_tenant() and super().has_module_permission(request)

    def has_add_permission(self, request: Any) -> bool:
        """Return False, because only code enqueues jobs."""
        return False

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        """Show a page of jobs, or apply an action to the selected ones."""
        access = access_of(request.user)
        if access is None or (request.method == "POST" and not access.act):
            raise PermissionDenied
        _refuse_repeated_parameters(request)
        if request.method == "POST":
            return self._change(request, access.name) or HttpResponseRedirect(request.get_full_path())
        filters = {name: value for name in ("state", "job") if (value := request.GET.get(name, "").strip())}
        after = _id(request.GET["after"]) if request.GET.get("after") else None
        status = 200
        try:
            page = get_app().jobs.list(limit=PAGE_SIZE, after=after, **_job_filter(filters))
        except ArgumentError as error:
            messages.error(request, str(error))
            page = Page([], None)
            status = 400
        context = {
            **self.admin_site.each_context(request),
            "title": "Jobs",
            "opts": self.opts,
            "rows": [
                (job, state_with_warning(job), django_time(job.run_at), django_time(job.finished_at))
                for job in page.items
            ],
            "next": page.next,
            "filters": filters,
            "states": [FAILING, *(state.value for state in State)],
            "can_act": access.act,
            "shows_messages": access.payloads,
            **(extra_context or {}),
        }
        return TemplateResponse(request, "admin/rowlock/job/list.html", context, status=status)

    def _change(self, request: Any, by: str) -> TemplateResponse | None:
        """Apply the action to the selected jobs. If its plan has warnings, return a page that asks first."""
        app = get_app()
        ids = [_id(each) for each in request.POST.getlist("id")]
        if not ids or (action := request.POST.get("action")) not in {Action.REPLAY, Action.CANCEL}:
            messages.warning(request, "Select jobs and an action first.")
            return None
        app.load_tasks()
        db = database_to_list(app.databases, None)
        change = JobChange(app, Scope([db]), Action(action), {}, by=by)
        try:
            if previewed_at := request.POST.get("previewed_at"):
                plan = Plan.of({db.name: ids}, {db.declared_name: _time(previewed_at)})
            else:
                plan = change.plan(dry_run=partial(change.dry_run, ids=ids))
                if change.warnings(plan.total):
                    return self._confirmation(request, change, plan, len(ids))
                plan = plan._replace(times={})  # nobody has seen a preview that a later error could outdate
            # In a copy of the context, so that this thread's next request doesn't count as the canceller.
            results, _ = copy_context().run(change.apply, plan)
        except RowlockError as error:
            messages.error(request, str(error))
            return None
        result = results[db.name]
        skipped = len(ids) - result.count - result.conflicts - result.refused
        level = messages.SUCCESS if result.count == len(ids) else messages.WARNING
        messages.add_message(request, level, change.report(result, skipped))
        return None

    def _confirmation(self, request: Any, change: JobChange, plan: Plan, selected: int) -> TemplateResponse:
        [previewed_at] = plan.times.values()
        context = {
            **self.admin_site.each_context(request),
            "title": f"{change.action.capitalize()} {plan.total.count} of {pluralize(selected, 'selected job')}?",
            "opts": self.opts,
            "sentences": [*change.warnings(plan.total), *notices(plan.total)],
            "action": change.action,
            "ids": plan.total.ids,
            "previewed_at": previewed_at.isoformat(),
        }
        return TemplateResponse(request, "admin/rowlock/job/confirm.html", context)


def _job_filter(filters: dict[str, str]) -> dict[str, Any]:
    job_filter: dict[str, Any] = dict(filters)
    if job_filter.get("state") == FAILING:
        del job_filter["state"]
        job_filter["failing"] = True
    return job_filter


def _refuse_repeated_parameters(request: Any) -> None:
    """Raise BadRequest instead of ignoring all values but the last."""
    for name, values in (*request.GET.lists(), ("action", request.POST.getlist("action"))):
        if len(values) > 1:
            raise BadRequest(f"The parameter {name!r} was given {len(values)} times, but takes one value.")


def _id(text: str) -> int:
    if (id := parsed_id(text)) is None:
        raise BadRequest("A job's id must be a number.")
    return id


def _time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except ValueError, OverflowError:
        raise BadRequest("The time of the preview is damaged. Select the jobs again.") from None
