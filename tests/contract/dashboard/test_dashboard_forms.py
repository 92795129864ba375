"""Forms say what they will do, and a refused one comes back with its error and what was typed (D2)."""

import html
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from starlette.exceptions import HTTPException

from rowlock import App, Dead
from rowlock.model.jobs.limits import read_limit
from rowlock.store.admin.limits import declare_limits
from rowlock.testing import TestApp
from support.cli import commands
from support.tenants import Shop
from support.visitor import Visitor, by_name

PASSWORD = "a long enough password"
only_pages = pytest.mark.databases("sqlite", reason="D2: only the pages differ")


@pytest.fixture
def t(app_factory: Callable[..., App], database_url: str) -> Iterator[TestApp]:
    app = app_factory()

    @app.job(name="remind", queue="abandoned", max_attempts=1, timeout=30)
    def remind(number: int = 0) -> Dead:
        return Dead("no address")

    with TestApp(app, engine=database_url, allow_failures=True) as opened:
        yield opened


@pytest.fixture
def remind(t: TestApp) -> Any:
    return t.app.declared_jobs["remind"]


@pytest.fixture
def ada(t: TestApp) -> Visitor:
    return Visitor(t.app.dashboard(authorize=by_name))


def refusal_of(response: Any) -> tuple[str, dict[str, str]]:
    """Return a refused form's error, and the values of its visible fields."""
    assert (response.status_code, "hx-trigger" in response.text) == (400, False)
    [error] = re.findall(r'role="alert">(.*?)</p>', response.text)
    fields = re.findall(r'<input(?![^>]*"hidden")[^>]* name="([^"]+)" value="([^"]+)"', response.text)
    return html.unescape(error), {name: html.unescape(value) for name, value in fields}


@only_pages
@pytest.mark.parametrize("path", ["/jobs?", "/change?action=purge&"])
@pytest.mark.parametrize(
    ("name", "typed", "why"),
    [("older_than", "30", "no unit"), ("since", '2 "<months>', "The age is"), ("batch", "x", "whole number")],
)
def test_a_wrong_filter_returns_to_its_form(ada: Visitor, path: str, name: str, typed: str, why: str) -> None:
    # contract: D2
    response = ada.get(f"{path}state=dead&job=remind&{name}={typed}")
    error, fields = refusal_of(response)
    assert why in error
    assert fields == {"job": "remind", name: typed}
    assert 'name="state" value="dead"' in response.text


@only_pages
def test_other_forms_return_with_what_was_typed(t: TestApp, ada: Visitor, remind: Any) -> None:  # contract: D2
    remind.enqueue()
    t.drain()
    id = remind.using(delay="1h").enqueue().id
    error, fields = refusal_of(ada.post(f"/jobs/{id}/update", delay="next week", priority="7"))
    assert ("next week" in error, fields) == (True, {"delay": "next week", "priority": "7"})
    assert t.jobs.get(id).priority == 100

    error, fields = refusal_of(ada.get(f"/change?action=prioritize&id={id}&to=40000"))
    assert ("32" in error, fields) == (True, {"to": "40000"})

    assert refusal_of(ada.get(f"/queues?name={'q' * 300}"))[1] == {"name": "q" * 300}

    response = ada.get("/change?action=purge&state=dead&chosen=yes")
    assert "No jobs are selected" in refusal_of(response)[0]
    assert 'id="chosen"' in response.text


@only_pages
@pytest.mark.parametrize("typed", ["30", " 1.5 "])
def test_a_delay_needs_its_unit(t: TestApp, ada: Visitor, remind: Any, typed: str) -> None:  # contract: D2
    id = remind.using(delay="2d").enqueue().id
    error, fields = refusal_of(ada.post(f"/jobs/{id}/update", delay=typed))
    assert (f"no unit. Add one, such as {typed.strip()}d" in error, fields) == (True, {"delay": typed})
    assert t.jobs.get(id).run_at == t.now + timedelta(days=2)
    ada.post(f"/jobs/{id}/update", delay="30d")
    assert t.jobs.get(id).run_at == t.now + timedelta(days=30)


@only_pages
def test_a_debounced_job_offers_only_what_works(t: TestApp, ada: Visitor, remind: Any) -> None:  # contract: D2
    debounced, delayed = (remind.using(**each).enqueue().id for each in ({"key": 1, "debounce": "1h"}, {"delay": "1h"}))
    assert ["Change time or priority" in ada.text(f"/jobs/{id}") for id in (debounced, delayed)] == [False, True]
    assert "1 job made due" in ada.text_after(ada.post("/change", action="run_now", id=debounced))
    is_offered = "Change time or priority" in ada.text(f"/jobs/{debounced}")
    assert is_offered == (ada.post(f"/jobs/{debounced}/update", priority=1).status_code == 303)


@only_pages
def test_a_wrong_limit_returns_to_its_form(t: TestApp, ada: Visitor) -> None:  # contract: D2
    t.app.databases["default"].run(declare_limits, [read_limit("partner", 5, None, None, None)])
    error, fields = refusal_of(ada.post("/limits", name="partner", action="set", concurrency="99999999999"))
    assert ("concurrency" in error.lower(), fields) == (True, {"concurrency": "99999999999"})


def test_a_confirmation_without_schemas_is_shown_again() -> None:  # contract: D2
    with TestApp(app := Shop(["acme", "globex"]).app):
        response = Visitor(app.dashboard(authorize=by_name)).post("/queues", name="a", action="pause", confirmed="yes")
        assert refusal_of(response)[0] == "Choose at least one schema."
        assert "Pause queue a in these" in response.text


@only_pages
@pytest.mark.parametrize(
    ("action", "referer", "back"),
    [
        ("/change", "http://testserver/jobs?state=dead", "/jobs?state=dead"),
        ("/change", "http://testserver/change", "/jobs"),
        ("/change", "http://[", "/jobs"),
        ("/limits", "", "/limits"),
        ("/limits", "http://testserver//limits", "/limits"),
    ],
)
def test_an_action_after_an_expired_login_says_that_nothing_was_changed(  # contract: D2
    app_factory: Callable[..., App], database_url: str, action: str, referer: str, back: str
) -> None:
    settings = {"database": {"default": {"url": database_url}}, "web": {"password": PASSWORD}}
    ann = Visitor(app_factory(settings=settings).dashboard(), None)
    login = ann.post(action, {"referer": referer}, action="replay", id=1).headers["location"]
    assert "Nothing was changed" in ann.text(login)
    assert 'value="ann"' in ann.post(login, name="ann", password="wrong").text
    assert ann.post(login, name="ann", password=PASSWORD).headers["location"] == back
    assert "Nothing was changed" in ann.text("/jobs")
    assert "Nothing was changed" not in ann.text("/jobs")


@only_pages
def test_the_applications_own_login_leads_to_the_same_notice(t: TestApp) -> None:  # contract: D2
    def authorize(request: Any) -> Any:
        if request.headers.get("x-user") == "expired":
            raise HTTPException(303, headers={"Location": "/sign-in"})
        return by_name(request)

    ada = Visitor(t.app.dashboard(authorize=authorize))
    assert "Nothing was changed" in ada.post("/limits", {"x-user": "unknown"}).text
    assert ada.get("/limits", **{"x-user": "expired"}).status_code == 303
    assert "Nothing was changed" not in ada.text("/limits")
    assert ada.post("/limits", {"x-user": "expired"}).headers["location"] == "/sign-in"
    assert "Nothing was changed" in ada.text("/limits")


@only_pages
def test_an_age_says_in_words_that_it_counts_from_the_enqueue(  # contract: D2
    t: TestApp,
    ada: Visitor,
    remind: Any,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    remind.using(delay="2h").enqueue()
    t.advance("2h")
    t.drain()
    preview = ada.text("/change?action=purge&state=dead&older_than=1m")
    assert "Purge 1 job" in preview
    assert "Enqueued more than 1 minute ago" in preview
    assert "Enqueued less than 1 day 12 hours ago" in ada.text("/jobs?since=36h")
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_, **__: t.app)
    with commands(capsys, tmp_path) as cli:
        assert "enqueued more than 1 minute ago" in cli("jobs", "purge", "--older-than", "1m", "--dry-run").err
        assert cli("jobs", "purge", "--older-than", "1m", "--yes", "--json").err == ""  # or cron would send mail


@only_pages
def test_a_preview_shows_a_filter_as_it_is(ada: Visitor, remind: Any) -> None:  # contract: D2
    remind.enqueue()
    assert "Queue abandoned" in ada.text("/change?action=cancel&state=due&queue=abandoned")
    assert "Reason took too long" in ada.text("/change?action=cancel&category=abandoned")


def test_a_preview_that_skips_the_keys_says_up_to(  # contract: D2
    t: TestApp, ada: Visitor, remind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = [remind.using(key=number).prepare(number) for number in range(3)]
    remind.enqueue_many(calls)
    t.jobs.cancel(job="remind")
    remind.enqueue_many(calls[:2])
    assert "Replay 1 job?" in ada.text("/change?action=replay&state=cancelled")
    monkeypatch.setattr("rowlock.web.pages.actions.MAX_DRY_RUN_JOBS", 2)
    assert "Replay up to 3 jobs?" in ada.text("/change?action=replay&state=cancelled")
    remind.enqueue()
    assert "Cancel 3 jobs?" in ada.text("/change?action=cancel&state=due")


@only_pages
def test_an_ended_batch_says_that_its_counts_are_those_at_its_end(t: TestApp, ada: Visitor, remind: Any) -> None:
    # contract: D2
    with t.app.batch(then=remind.prepare()) as batch:
        remind.using(batch=batch).enqueue()
    assert "At its end" not in ada.text(f"/batches/{batch.id}")
    t.drain()
    t.jobs.purge(batch=batch.id, state="dead")
    assert re.search("At its end .* Dead 1 ", ada.text(f"/batches/{batch.id}"))
