"""An operator changes a pending job's time or priority (O7)."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import App, Context, JobGroup
from rowlock.errors import ArgumentError, InvalidState, NotFound
from rowlock.testing import TestApp
from support.cli import commands
from support.visitor import Visitor, by_name

LATER = datetime(2090, 1, 31, 9, tzinfo=UTC)
jobs = JobGroup()
calls: list[str] = []
one_database = pytest.mark.databases("sqlite", reason="O7: the database has no part in it")


@jobs.job(name="send", max_attempts=3, timeout=5)
def send(text: str) -> None:
    calls.append(text)


@jobs.job(name="nap", max_attempts=3, timeout=5)
def nap(ctx: Context) -> None:
    ctx.sleep("nap", "1d")


@pytest.fixture
def app(app_factory: Callable[..., App]) -> App:
    calls.clear()
    return app_factory(jobs)


@pytest.mark.sql
def test_jobs_run_by_their_new_time_and_priority(app: App) -> None:  # contract: O7, O6
    with TestApp(app) as t:
        postponed, _, urgent = (send.enqueue(text).id for text in ("postponed", "plain", "urgent"))
        early = send.using(delay="1d", lock="a").enqueue("early").id
        app.jobs.update(postponed, delay="1h", by="ada")
        app.jobs.update(urgent, priority=0)
        app.jobs.update(early, run_at=datetime(2000, 1, 1, tzinfo=UTC), priority=200)
        t.drain()
        assert calls == ["urgent", "plain", "early"]
        t.advance(timedelta(hours=1))
        t.drain()
        assert calls[3:] == ["postponed"]
        first = app.audit.list(action="update").items[-1]
        assert (first.by, first.detail) == ("ada", {"id": postponed, "delay_ms": 3_600_000})


def test_an_update_joins_the_callers_transaction(app: App, engine: sa.Engine) -> None:  # contract: O7
    id = send.enqueue("a").id
    for end, expected in ("rollback", False), ("commit", True):
        with engine.connect() as conn:
            app.jobs.update(id, run_at=LATER, connection=conn)
            getattr(conn, end)()
        assert (app.jobs.get(id).run_at == LATER, len(app.audit.list().items)) == (expected, int(expected))


def test_an_update_that_wouldnt_hold_is_refused(app: App) -> None:  # contract: O7
    with TestApp(app) as t:
        done, napping = send.enqueue("a").id, nap.enqueue().id
        t.drain()
        debounced = send.using(key="k", debounce="1h").enqueue("b").id
        expiring = send.using(expires="1h").enqueue("c").id
        for id, why in (done, "succeeded"), (napping, "step"), (debounced, "debounced"), (expiring, "expires"):
            before = app.jobs.get(id)
            with pytest.raises(InvalidState, match=why):
                app.jobs.update(id, delay="2h", priority=1)
            assert app.jobs.get(id) == before
        assert not app.audit.list().items
        app.jobs.update(napping, priority=1)
        assert app.jobs.get(napping).priority == 1
        with pytest.raises(NotFound):
            app.jobs.update(999, priority=1)


@one_database
@pytest.mark.parametrize(
    "options", [{}, {"priority": -1}, {"run_at": LATER.replace(tzinfo=None)}, {"run_at": LATER, "delay": 1}]
)
def test_bad_options_are_refused(app: App, options: dict[str, Any]) -> None:  # contract: O7
    with pytest.raises(ArgumentError):
        app.jobs.update(send.enqueue("a").id, **options)


@one_database
def test_the_command(app: App, database_url: str, tmp_path: Path, capsys: Any, monkeypatch: Any) -> None:
    # contract: O7
    (tmp_path / "updating.py").write_text(f"from rowlock import App\napp = App({database_url!r})")
    monkeypatch.chdir(tmp_path)
    id = send.enqueue("a").id
    with commands(capsys, tmp_path) as cli:
        update = ("jobs", "update", str(id), "updating:app")
        assert "2027-01-31T09:30Z" in cli(*update, "--run-at", "tomorrow").sentence
        assert cli(*update, "--run-at", "2090-01-31T10:00+01:00", "--priority", "0").code == 0
    assert (app.jobs.get(id).run_at, app.jobs.get(id).priority) == (LATER, 0)


@one_database
def test_the_dashboards_form(app: App) -> None:  # contract: O7, D2
    id, dashboard = send.enqueue("a").id, app.dashboard(authorize=by_name)
    ada, eve, path = Visitor(dashboard), Visitor(dashboard, "eve"), f"/jobs/{id}/update"
    assert [path in each.get(f"/jobs/{id}").text for each in (ada, eve)] == [True, False]
    assert "its priority is 100" in ada.text(path)
    assert eve.post(path, priority="1").status_code == 403
    assert [ada.post(path, **bad).status_code for bad in ({}, {"run_at": "soon"}, {"delay": "x"})] == [400] * 3
    assert "a time or a delay" in ada.post(path, run_at="2090-01-31T09:00", delay="1h").text
    assert "was updated" in ada.text_after(ada.post(path, run_at="2090-01-31T09:00", delay="", priority="0"))
    assert (app.jobs.get(id).run_at, app.jobs.get(id).priority, app.audit.list().items[0].by) == (LATER, 0, "ada")
