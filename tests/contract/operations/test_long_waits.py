"""Work that could wait forever, or that comes as a surprise, is named where an operator looks."""

import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from rowlock import App, Every, JobGroup, Retry
from rowlock.testing import TestApp
from support.cli import commands
from support.visitor import Visitor, by_name


def test_status_names_a_debounced_job_that_is_postponed_again_and_again(
    app_factory: Callable[..., App], jobs: JobGroup
) -> None:  # contract: O8
    @jobs.job(name="index", max_attempts=1, timeout=5)
    def index() -> None: ...

    def postponed() -> list[tuple[int | None, int, bool]]:
        found = [each for each in app.status().problems if each.kind == "postponed_job"]
        return [(each.job_id, each.count, each.needs_attention) for each in found]

    def enqueue() -> int:
        index.using(key="bounded", debounce="1d", debounce_max="9d").enqueue()
        id = index.using(key="doc", debounce="1d").enqueue().id
        t.drain()
        return id

    app = app_factory(jobs)
    with TestApp(app) as t:
        index.using(key="asked for", debounce="7d").enqueue()
        id = enqueue()
        t.advance("20h")
        assert postponed() == []
        enqueue()
        assert postponed() == [(id, 1, False)]
        t.advance("20h")
        enqueue()
        assert postponed() == [(id, 1, True)]
        page = Visitor(app.dashboard(authorize=by_name))
        assert "debounce_max" in " ".join(each.advice for each in app.status().problems)
        assert page.get("/").status_code == 200
        t.advance("1d")
        assert postponed() == []


def test_a_paused_schedule_says_who_paused_it_and_when(
    app_factory: Callable[..., App], jobs: JobGroup
) -> None:  # contract: D1
    @jobs.job(name="report", max_attempts=1, timeout=5, schedule="@daily")
    def report() -> None: ...

    app = app_factory(jobs)
    ada = Visitor(app.dashboard(authorize=by_name))
    app.schedules.put("other", report.prepare(), "@hourly")
    for name in ("report", "other"):
        app.schedules.pause(name, by="Zoë 😀")
        app.schedules.pause(name, by="too late")
        info = app.schedules.get(name)
        assert (info.paused_by, info.paused_at is not None) == ("Zoë 😀", True)
        assert "<dt>Paused<dd><time" in ada.get(f"/schedule?name={name}").text
        assert "by Zoë 😀" in ada.text(f"/schedule?name={name}")
        app.schedules.resume(name)
        info = app.schedules.get(name)
        assert (info.paused_by, info.paused_at) == (None, None)


@pytest.mark.databases("sqlite", reason="O4: workers send the same statement on every database")
def test_a_cancel_says_what_becomes_of_a_successor(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: O4
    @jobs.job(name="flaky", max_attempts=3, timeout=5)
    def flaky() -> Retry:
        return Retry(delay="6h")

    app = app_factory(jobs)
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
    ada = Visitor(app.dashboard(authorize=by_name))
    with TestApp(app) as t, commands(capsys, tmp_path) as cli:
        plain = flaky.enqueue().id
        for _ in range(2):
            id = flaky.using(key="doc", debounce=1).enqueue().id
            t.advance(2)
            t.drain()
        words = "1 debounced successor"
        assert words in ada.text(f"/change?action=cancel&id={id}")
        assert words in ada.text("/change?action=cancel&state=pending")
        assert words not in ada.text(f"/change?action=cancel&id={plain}") + ada.text(f"/change?action=run_now&id={id}")
        assert words in cli("jobs", "cancel", "--job", "flaky").err  # before it asks
        dropped = "1 debounced successor with newer arguments will be dropped, too."
        assert dropped in ada.text("/change?action=cancel&key=doc")
        assert dropped in cli("jobs", "cancel", "--job", "flaky", "--key", "doc").err
        assert "will still run" in ada.text("/change?action=cancel&key=doc&state=pending")
        assert words in cli("jobs", "cancel", str(id)).out
        assert words not in cli("jobs", "cancel", str(plain)).out
        assert cli("jobs", "cancel", "--key", "doc").code == 0  # only the successor is left, so nothing is to confirm
        t.advance(2)
        assert t.drain() == 0


@pytest.mark.databases("sqlite", reason="T6: the warning needs no statement")
@pytest.mark.rest
def test_a_large_catch_up_is_announced_once(
    app_factory: Callable[..., App], jobs: JobGroup, caplog: pytest.LogCaptureFixture
) -> None:  # contract: T6
    @jobs.job(name="clean", max_attempts=1, timeout=5, schedule=Every("1m"), catch_up="all")
    def clean() -> None: ...

    @jobs.job(name="other", max_attempts=1, timeout=5)
    def other() -> None: ...

    def warnings_after(minutes: int) -> list[str]:
        caplog.clear()
        t.advance(minutes * 60)
        t.drain()
        return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]

    with TestApp(app_factory(jobs)) as t:
        t.drain()
        assert warnings_after(9) == []
        [warning] = warnings_after(15)
        assert "'clean' is about to catch up on 15 missed runs" in warning
        [warning] = warnings_after(300)
        assert "at least 256 missed runs" in warning
