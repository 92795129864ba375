"""The dashboard inside other web applications, under a prefix: its links, forms and cookies stay below it."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rowlock import App
from support import pages
from support.visitor import Visitor, by_name
from support.zygote import run_python


def in_fastapi(app: App) -> Any:
    from fastapi import FastAPI

    api = FastAPI()
    api.mount("/ops/jobs", app.dashboard(authorize=by_name))
    return api


def in_starlette(app: App) -> Any:
    from starlette.applications import Starlette
    from starlette.routing import Mount

    return Starlette(routes=[Mount("/ops", routes=[Mount("/jobs", app.dashboard(authorize=by_name))])])


def in_litestar(app: App) -> Any:
    from litestar import Litestar, asgi

    jobs = asgi("/ops/jobs", is_mount=True, copy_scope=True)(app.dashboard(authorize=by_name))
    return Litestar([jobs], logging_config=None)


def in_litestar_behind_a_proxy(app: App) -> Any:
    from litestar import Litestar, asgi

    api = Litestar(
        [asgi("/jobs", is_mount=True, copy_scope=True)(app.dashboard(authorize=by_name))], logging_config=None
    )

    async def with_root_path(scope: Any, receive: Any, send: Any) -> None:
        await api({**scope, "root_path": "/ops"}, receive, send)

    return with_root_path


def test_a_query_in_the_raw_path_is_no_part_of_the_path(tmp_path: Path) -> None:  # contract: D1
    app = App(f"sqlite:///{tmp_path}/shop.db")
    app.migrate()
    dashboard = app.dashboard(authorize=by_name)

    async def as_an_old_test_client(scope: Any, receive: Any, send: Any) -> None:
        await dashboard(scope | {"raw_path": b"/?" + scope["query_string"]}, receive, send)

    assert Visitor(as_an_old_test_client).get("/?from=mail").status_code == 200
    app.close()


@pytest.mark.parametrize("mount", [in_fastapi, in_starlette, in_litestar, in_litestar_behind_a_proxy])
@pytest.mark.rest
def test_every_link_stays_below_the_prefix(tmp_path: Path, mount: Callable[[App], Any]) -> None:  # contract: D1
    app = App(f"sqlite:///{tmp_path}/shop.db")

    @app.job(max_attempts=1, timeout=1, name="post")
    def post() -> None: ...

    app.migrate()
    id = post.enqueue().id
    ada = Visitor(mount(app), prefix="/ops/jobs")
    seen, waiting = set[str](), ["/ops/jobs/"]
    while waiting:
        path = waiting.pop()
        response = ada.client.get(path)
        assert response.status_code == 200, path
        seen.add(path)
        if "text/html" in response.headers["content-type"]:
            found = re.findall(r'(href|src|action|hx-get)="([^"]*)"', response.text)
            assert [link for _, link in found if not link.startswith("/ops/jobs/")] == []
            links = {link.replace("&amp;", "&") for kind, link in found if kind != "action"}
            waiting += links - seen - set(waiting)
    assert f"/ops/jobs/jobs/{id}" in seen
    assert "1 job cancelled" in ada.text_after(ada.post("/change", action="cancel", id=id))
    assert all(cookie.path == "/ops/jobs/" for cookie in ada.client.cookies.jar)
    assert ada.get("").headers["location"].endswith("/ops/jobs/")
    app.close()


IN_FLASK = """
client = site.test_client()
site.add_url_rule("/login", view_func=lambda: session.update(user="ann") or "hello ann")
log_in = lambda: client.get("/login")
"""
STORY = """
import re
from shop import charge

app.migrate()
id = charge.enqueue(7).id
assert client.get("/jobs/").status_code == 403
log_in()
page = client.get(f"/jobs/jobs/{id}").text
links = re.findall(r'(?:href|src|action|hx-get)="([^"]*)"', page)
assert links and all(link.startswith("/jobs/") for link in links), links
page = client.get(f"/jobs/change?action=cancel&id={id}").text
[token] = set(re.findall(r'name="token" value="([^"]*)"', page))
form = {"action": "cancel", "id": id}
assert client.post("/jobs/change", data=form).status_code == 403
cancelled = client.post("/jobs/change", data={**form, "token": token})
assert (cancelled.status_code, cancelled.headers["location"]) == (303, f"/jobs/jobs/{id}")
assert client.get(f"/jobs/jobs/{id}").status_code == 200
assert app.jobs.get(id).state == "cancelled"
assert app.audit.list().items[0].by == "ann"
malformed = [
    ("GET", {"PATH_INFO": "/jobs/in/\\xff/"}, 404),
    ("GET", {"QUERY_STRING": "search=\\xff"}, 200),
    ("GET", {"SERVER_PORT": "x"}, 200),
    ("POST", {"CONTENT_LENGTH": "x"}, 403),
    ("POST", {"CONTENT_LENGTH": "9999999"}, 413),
    ("POST", {"CONTENT_LENGTH": "999"}, 400),
    ("POST", {"CONTENT_LENGTH": "999", "wsgi.input_terminated": True}, 400),
]
for method, environ, status in malformed:
    path = "/jobs/change" if method == "POST" else "/jobs/jobs"
    response = client.open(path, method=method, data={**form, "token": token}, environ_overrides=environ)
    assert response.status_code == status, (environ, response.status_code)
app.close()
"""


@pytest.mark.rest
def test_the_recipes_of_the_documentation_work(tmp_path: Path) -> None:  # contract: D1
    page = (Path(__file__).parents[2] / "docs" / "guides/watch-and-repair/dashboard.md").read_text(encoding="utf-8")
    program = ["from pathlib import Path"]
    for block in pages.blocks(page):
        if block.verb == "file":
            (tmp_path / block.rest).write_text(block.code)
        elif block.language == "python":
            program.append(block.code)
    (tmp_path / "program.py").write_text("\n".join([*program, IN_FLASK, STORY]))
    done = run_python("program.py", folder=tmp_path)
    assert done.returncode == 0, done.stderr
