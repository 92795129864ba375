"""No request without a login is expensive, whichever versions of Starlette and Python parse it."""

# contract: Z3

from collections.abc import Iterator
from contextlib import closing
from importlib.resources import files

import pytest
from starlette.requests import Request

from rowlock import App
from support.visitor import Visitor


@pytest.fixture
def stranger() -> Iterator[Visitor]:
    with closing(App("sqlite://", settings={"web": {"password": "a long enough password"}})) as app:
        yield Visitor(app.dashboard(), None)


def test_a_static_file_is_sent_whole_whatever_the_range(stranger: Visitor) -> None:
    for file in (files("rowlock.web") / "static").iterdir():
        for ranges in ("0-1,3-4", "0" * 30_000 + "a-"):
            response = stranger.get(f"/static/{file.name}", range=f"bytes={ranges}")
            assert (response.status_code, response.content) == (200, file.read_bytes())
    for name in ("missing.css", "..%2Fdashboard.py", "a/" * 5_000):
        assert stranger.get(f"/static/{name}").status_code == 404


def test_a_large_request_is_refused(stranger: Visitor) -> None:
    assert stranger.get("/login?" + "a=1&" * 10_000).status_code == 414
    assert stranger.get("/a" * 20_000).status_code == 414
    assert stranger.get("/login", cookie="a" * 200_000).status_code == 431
    for path in ("/login", "/logout"):
        assert stranger.client.post(path, content="a=1&" * 10_000).status_code == 413


def test_single_sign_on_and_a_page_of_selected_jobs_arent_too_large(stranger: Visitor) -> None:
    selected = "&".join(50 * [f"id=default.{'a' * 63}%3A{2**62}"])
    headers = {"authorization": "Negotiate " + "a" * 64_000, "cookie": "sso=" + "a" * 32_000}
    login = stranger.get(f"/change?{selected}", **headers).headers["location"]
    assert stranger.get(login, **headers).status_code == 200


def test_cookies_are_never_unquoted(stranger: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Request, "cookies", None)
    cookie = 'other="' + "\\" * 30_000 + '"; rowlock_token=own; not_rowlock_token=other'
    for path, status in {"/": 303, "/login": 200, "/metrics": 403, "/nowhere": 404}.items():
        assert stranger.get(path, cookie=cookie).status_code == status
    assert stranger.post("/logout", {"cookie": cookie}, token="own").status_code == 303
