"""Discover the dashboard's routes, links, forms and parameters, so that tests cover new pages by themselves."""

import re
from collections import Counter, deque
from collections.abc import Iterable
from html.parser import HTMLParser
from itertools import combinations
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urljoin, urlsplit

import pytest
from starlette.datastructures import QueryParams


class Target(NamedTuple):
    """The request that a link or a form sends."""

    method: str
    path: str
    fields: tuple[tuple[str, str], ...] = ()

    def send(self, client: Any, **changes: str) -> Any:
        fields = dict(self.fields) | changes
        if self.method == "GET":
            return client.get(self.path, params=fields)
        return client.post(self.path, data=fields | {"token": client.cookies["rowlock_token"]})

    @property
    def shape(self) -> tuple[object, ...]:
        """A key that is equal for requests that differ only in ids and values."""
        fields = dict(self.fields)
        return self.method, re.sub(r"\d+", "1", self.path), fields.get("action"), frozenset(fields)

    @property
    def pairs(self) -> list[tuple[object, ...]]:
        """A key for each pair of fields beside the action. Long forms don't use up the pairs of short links."""
        fields = dict(self.fields)
        action = fields.pop("action", None)
        kind = self.method, self.path, action, min(4, len(fields))
        return [(kind, pair) for pair in combinations(sorted(fields), min(2, len(fields)))]


class _Targets(HTMLParser):
    def __init__(self, path: str, html: str) -> None:
        super().__init__()
        self.found: list[Target] = []
        self._path = path
        self._form: Target | None = None
        self._fields: dict[str, str] = {}
        self._buttons: list[dict[str, str]] = []
        self.feed(html)

    def _target(self, method: str, link: str) -> Target:
        url = urlsplit(urljoin(self._path, link))
        return Target(method.upper(), url.path, tuple(sorted(parse_qsl(url.query))))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attrs}
        self.found += [self._target("GET", given[name]) for name in ("href", "src", "hx-get") if name in given]
        if tag == "form":
            self._form = self._target(given.get("method", "GET"), given.get("action", ""))
            self._fields, self._buttons = dict(self._form.fields), []
        elif tag == "button":
            self._buttons.append({given["name"]: given.get("value", "")} if "name" in given else {})
        elif tag in {"input", "select", "textarea"} and given.get("name", "token") != "token":
            self._fields[given["name"]] = given.get("value", "")

    def handle_endtag(self, tag: str) -> None:
        if tag == "form" and self._form:
            for button in self._buttons or [{}]:
                self.found.append(self._form._replace(fields=tuple(sorted((self._fields | button).items()))))


def targets_in(path: str, html: str) -> list[Target]:
    """Return the links and forms of the page at `path`."""
    return _Targets(path, html).found


def crawl(client: Any, start: Iterable[Target], variants: int = 1) -> dict[Target, Any]:
    """Follow links and GET forms, until each path has had each pair of fields `variants` times.

    Filters combine freely, so their shapes are too many to visit. POST forms get None as their response.
    """
    found: dict[Target, Any] = {}
    visits = Counter[object]()
    queue = deque(start)
    while queue:
        target = queue.popleft()
        if target in found or all(visits[pair] >= variants for pair in target.pairs):
            continue
        visits.update(target.pairs)
        found[target] = response = target.send(client) if target.method == "GET" else None
        if response is not None and "html" in response.headers.get("content-type", ""):
            queue += targets_in(target.path, response.text)
    return found


def routes(dashboard: Any, value: str = "1", database: str = "default") -> list[Target]:
    """Return a request for each route and method, with `value` for its path parameters."""
    return [
        Target(
            method, re.sub(r"\{.*?\}", lambda match: database if "database" in match[0] else value, route.path_format)
        )
        for route in dashboard.routes
        for method in sorted(set(getattr(route, "methods", ["GET"])) - {"HEAD"})
    ]


def parameters(client: Any, target: Target) -> list[str]:
    """Send a request, and return the names of its fields and of all other parameters that the dashboard looked up."""
    names = set(dict(target.fields))

    def recording(method: Any) -> Any:
        return lambda self, name: names.add(name) or method(self, name)

    with pytest.MonkeyPatch.context() as patch:
        for method in ("getlist", "__getitem__", "__contains__"):
            patch.setattr(QueryParams, method, recording(getattr(QueryParams, method)))
        target.send(client)
    return sorted(names)
