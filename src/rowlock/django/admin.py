"""The list of jobs in Django's admin. It reads `app.jobs`, because a `ChangeList` would count the whole table."""

from contextvars import copy_context
from functools import wraps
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
lazy from rowlock.django.application import get_app
lazy from rowlock.django.task_job import django_time
lazy from rowlock.model.attempts.settlement import State
lazy from rowlock.model.helpers.validation import parsed_id
lazy from rowlock.store.admin.records import Page, state_with_warning
lazy from rowlock.store.connections.registry import current_or_main_schema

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
            self._apply(request, access.name)
            return HttpResponseRedirect(request.get_full_path())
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

    def _apply(self, request: Any, by: str) -> None:
        app = get_app()
        ids = [_id(each) for each in request.POST.getlist("id")]
        actions: dict[str, tuple[Any, str, str]] = {
            "replay": (
                app.jobs.replay,
                "Replayed {} of {} selected.",
                "Only dead and blocked jobs can be replayed, if their key is free.",
            ),
            "cancel": (
                app.jobs.cancel,
                "Cancelled {} of {} selected, or asked them to stop. A running job may still finish.",
                "Only pending and running jobs can be cancelled.",
            ),
        }
        if not ids or request.POST.get("action") not in actions:
            messages.warning(request, "Select jobs and an action first.")
            return
        change, template, rule = actions[request.POST["action"]]
        app.load_tasks()
        try:
            # In a copy of the context, so that this thread's next request doesn't count as the canceller.
            with current_or_main_schema():
                result = copy_context().run(change, ids=ids, by=by)
        except RowlockError as error:
            messages.error(request, str(error))
            return
        summary = template.format(result.count, len(ids))
        if result.half_done:
            messages.warning(request, f"{result.half_done} of the replayed jobs may be half done, and repeat work.")
        if result.count == len(ids):
            messages.success(request, summary)
        else:
            messages.warning(request, f"{summary} {rule}")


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
