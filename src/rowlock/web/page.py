"""The context of a dashboard request: the user, the database, and helpers to render the response."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any
from urllib.parse import quote, unquote, urlencode

from jinja2 import Environment
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from rowlock.admin.audit import Audit
from rowlock.admin.jobs import StoredJobs
from rowlock.admin.limits import Limits
from rowlock.admin.queues import Queues, table_queues
from rowlock.admin.workers import Workers
from rowlock.databases import pick
from rowlock.features.schedules.operations import Schedules
from rowlock.model.access import Access
from rowlock.model.settlement import State
from rowlock.store.admin.counts import total
from rowlock.store.database import Database
from rowlock.web.guards import TOKEN, is_https, main_database, token_of
from rowlock.web.status_cache import StatusCache
from rowlock.worker.application import AppView

NOTICE_COOKIE = "rowlock_notice"
FAILED = (State.DEAD, State.BLOCKED)


def _as_ids(strings: list[str]) -> list[int]:
    if not all(id.isascii() and id.isdigit() and len(id) < 20 for id in strings):
        raise HTTPException(400, "One of the ids isn't a number.")
    return [int(id) for id in strings]


class Views:
    """The templates and admin APIs that all pages share."""

    def __init__(self, app: AppView, environment: Environment, *, can_log_out: bool) -> None:
        self.app = app
        self.environment = environment
        self.can_log_out = can_log_out
        self.jobs, self.queues = StoredJobs(app), Queues(app)
        self.schedules, self.audit = Schedules(app), Audit(app)
        self.limits, self.workers = Limits(app), Workers(app)
        self.status = StatusCache(app)


class PageContext:
    """A request, with helpers to render its response. `access` is None before authentication."""

    def __init__(
        self, views: Views, request: Request, access: Access | None = None, form: Mapping[str, list[str]] | None = None
    ) -> None:
        self.views = views
        self.access = access or Access("")
        self._request = request
        self._form = form or {}
        self.base: str = request.scope.get("root_path", "").rstrip("/")
        """The prefix of the dashboard inside another application."""
        self.path: Mapping[str, Any] = request.path_params
        self.by = self.access.name
        self._totals: dict[State, tuple[int, bool]] = {}

    # --- request values -----------------------------------------------------------------------------------

    @property
    def database(self) -> str | None:
        """The name of the database that the page is about."""
        return self.path.get("database") or main_database(self.views.app)

    def param(self, name: str) -> str | None:
        """Return a request parameter from the form, or else from the URL. Blank values count as missing."""
        return (self.raw_param(name) or "").strip() or None

    def raw_param(self, name: str) -> str | None:
        """Return a parameter that names something, with its spaces. "mail " and "mail" are different queues."""
        found = self._form.get(name) or self._request.query_params.getlist(name)
        return (found[0] or None) if found else None

    def selected_ids(self) -> list[int]:
        """Return the ids of the jobs that the form selects individually, if any. Raises HTTPException."""
        found = self._form.get("id") or self._request.query_params.getlist("id")
        if self.param("chosen") and not found:
            raise HTTPException(400, "Choose the jobs first.")
        return _as_ids(found)

    # --- addresses ----------------------------------------------------------------------------------------

    def url(self, path: str = "/", *, database: str | None = None, **query: object) -> str:
        """Return the URL of a page, by default for the same database."""
        database = database or self.path.get("database")
        inside = "" if database is None else f"/in/{quote(database, safe='')}"
        given = {name: value for name, value in query.items() if value not in {None, ""}}
        return f"{self.base}{inside}{path}{'?' if given else ''}{urlencode(given, doseq=True)}"

    # --- responses ----------------------------------------------------------------------------------------

    def render(self, template: str, status: int = 200, **values: Any) -> Response:
        """Render a template as the response."""
        token = token_of(self._request)
        notice = self._request.cookies.get(NOTICE_COOKIE)
        frame = {"page": self, "url": self.url, "token": token, "notice": unquote(notice or "")}
        text = self.views.environment.get_template(template).render(**frame, **values)
        response = HTMLResponse(text.encode("utf-8", "backslashreplace"), status)  # JSON can have lone surrogates
        if token != self._request.cookies.get(TOKEN):
            self.set_cookie(response, TOKEN, token, None)
        if notice and "hx-request" not in self._request.headers:
            self.set_cookie(response, NOTICE_COOKIE, "", 0)
        return response

    def redirect(self, path: str, notice: str, **query: Any) -> Response:
        """Redirect after a change, with a flash message."""
        response = RedirectResponse(self.url(path, **query), 303)
        self.set_cookie(response, NOTICE_COOKIE, quote(notice), 60)
        return response

    def set_cookie(self, response: Response, name: str, value: str, max_age: int | None) -> None:
        """Set an HttpOnly, SameSite=Lax cookie."""
        response.set_cookie(
            name,
            value,
            max_age=max_age,
            path=f"{self.base}/",
            httponly=True,
            samesite="lax",
            secure=is_https(self._request),
        )

    # --- what the frame of each page shows ----------------------------------------------------------------

    @property
    def here(self) -> str:
        """The URL of this page, for its automatic refresh."""
        return str(self._request.url.path) + (f"?{self._request.url.query}" if self._request.url.query else "")

    @property
    def databases(self) -> list[tuple[str, str]]:
        """The names and URLs of the databases, if there are several."""
        names = list(self.views.app.databases)
        return [(name, self.url(database=name)) for name in names] if len(names) > 1 else []

    @property
    def source(self) -> tuple[str, str]:
        """The schema or database name to display, and the database product, such as "PostgreSQL"."""
        return self.db.tenant or PurePath(self.db.url.database or "memory").stem, self.db.dialect.label

    @property
    def db(self) -> Database:
        """The database that the page is about."""
        return pick(self.views.app.databases, self.database)

    @property
    def failed(self) -> int:
        """The number of dead and blocked jobs and rows, for the menu. Views pass `badge` to avoid these queries."""
        rows = sum(each.dead for each in self.db.run(table_queues, self.views.app, FAILED))
        return rows + sum(count for count, _ in map(self.total, FAILED))

    def total(self, state: State) -> tuple[int, bool]:
        """Return the number of jobs in a state, and whether it is estimated. A request counts each state once."""
        if state not in self._totals:
            self._totals[state] = self.db.run(total, state)
        return self._totals[state]
