"""Serve the dashboard from a Django view, under WSGI and ASGI, with Django's login and permissions."""

import asyncio
from contextlib import suppress
from functools import cache
from typing import Any

from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import global_settings, settings
from django.contrib import admin
from django.contrib.auth.decorators import login_not_required
from django.contrib.auth.views import redirect_to_login
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import connections
from django.db.transaction import non_atomic_requests
from django.http import HttpResponse, UnreadablePostError
from django.urls import NoReverseMatch, is_valid_path, reverse
from django.utils.encoding import escape_uri_path
from django.views.decorators.csrf import csrf_exempt

from rowlock.web.notices import NOT_LOGGED_IN_COOKIE, NOT_LOGGED_IN_MAX_AGE_S, NOTICE_COOKIE, page_of_form
lazy from rowlock.django.application import get_app
lazy from rowlock.django.shared_database import request_loop
lazy from rowlock.model.admin.access import Access

_ACCESS = "rowlock.access"


def is_in_tenant() -> bool:
    """Return whether django-tenants has selected a tenant's schema for this request."""
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    return any(getattr(each, "schema_name", public) != public for each in connections.all(initialized_only=True))


def access_of(user: Any) -> Access | None:
    """Return what a user may do with jobs, or None if they may not see them. Raises `PermissionDenied` in a tenant."""
    if is_in_tenant():
        raise PermissionDenied("All tenants share the job table. Open the jobs on the public schema's domain.")
    act = user.has_perm("rowlock.change_job")
    if not (act or user.has_perm("rowlock.view_job")):
        return None
    name = str(user.get_username()).encode()[:255].decode(errors="ignore")
    return Access(name, act=bool(act), payloads=bool(user.has_perm("rowlock.view_payload")))


def non_atomic(view: Any) -> Any:
    """Exempt a view from `ATOMIC_REQUESTS`. On SQLite, that transaction would lock Rowlock's connections out."""
    for alias in connections:
        view = non_atomic_requests(using=alias)(view)
    return view


@non_atomic
@login_not_required  # this view redirects to the login itself
@csrf_exempt  # the dashboard checks its own token and the origin
def dashboard(request: Any, path: str = "") -> HttpResponse:
    """Return the dashboard's page at `path`."""
    base = request.path.removesuffix(path).rstrip("/")
    if not request.user.is_authenticated:
        if "HX-Request" in request.headers:  # the session has expired during an automatic refresh
            return HttpResponse(status=204, headers={"HX-Refresh": "true"})
        return _to_login(request, base)
    if not _is_staff(request) or (access := access_of(request.user)) is None:
        raise PermissionDenied("The dashboard needs a staff account with the permission rowlock.view_job.")
    get_app().load_tasks()
    headers = {name.lower(): value for name, value in request.headers.items()} | {"host": request.get_host()}
    scope = {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": request.scheme,
        "path": request.path,
        "root_path": base,
        "query_string": request.META.get("QUERY_STRING", "").encode("latin-1", "replace"),
        "headers": [(name.encode(), str(value).encode("latin-1", "replace")) for name, value in headers.items()],
        _ACCESS: access,
    }
    try:
        body = request.body
    except UnreadablePostError:
        raise BadRequest("The request is incomplete.") from None
    return async_to_sync(_call)(scope, body)


def _to_login(request: Any, base: str) -> HttpResponse:
    """Redirect to the login. After a form, lead back to its page, which then says that nothing was changed."""
    if request.method != "POST":
        return redirect_to_login(request.get_full_path(), _login_url())
    base = escape_uri_path(base)
    page = page_of_form(base, request.get_full_path().removeprefix(base), request.headers.get("Referer", ""))
    response = redirect_to_login(base + page, _login_url())
    response.set_cookie(
        NOTICE_COOKIE,
        NOT_LOGGED_IN_COOKIE,
        max_age=NOT_LOGGED_IN_MAX_AGE_S,
        path=f"{base}/",
        secure=request.is_secure(),
        httponly=True,
        samesite="Lax",
    )
    return response


def _is_staff(request: Any) -> bool:
    """Apply the default admin site's rule, which may include a second factor. Some user models have no `is_staff`."""
    if apps.is_installed("django.contrib.admin"):
        return admin.site.has_permission(request)
    return getattr(request.user, "is_staff", True)


def _login_url() -> str:
    """Return `LOGIN_URL`, or the admin's login if the project has no other."""
    if settings.LOGIN_URL == global_settings.LOGIN_URL and not _has_own_route(settings.LOGIN_URL):
        with suppress(NoReverseMatch):
            return reverse("admin:login")
    return settings.LOGIN_URL


def _has_own_route(path: str) -> bool:
    """Return whether this path has its own URL pattern. Catch-all patterns, such as Wagtail's, don't count."""
    match: Any = is_valid_path(path)
    return bool(match) and not match.args and not match.captured_kwargs


@cache
def _application() -> Any:
    return get_app().dashboard(authorize=lambda request: request.scope[_ACCESS])


async def _call(scope: dict[str, Any], body: bytes) -> HttpResponse:
    response = HttpResponse()
    incoming: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request", "body": body})

    async def send(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.body":
            response.write(message.get("body", b""))
            return
        response.status_code = message["status"]
        for name, value in message["headers"]:
            if name == b"set-cookie":
                response.cookies.load(value.decode("latin-1"))
            else:
                response[name.decode()] = value.decode("latin-1")

    with request_loop.set(asyncio.get_running_loop()):
        await _application()(scope, incoming.get, send)
    return response
