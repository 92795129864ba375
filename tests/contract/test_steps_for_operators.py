"""The command line and the job's page show steps, and hide their values (U14)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from rowlock import App, Context, JobGroup, Signal
from rowlock.testing import TestApp
from support.cli import commands
from support.visitor import EVE, Visitor, by_name

review = Signal[int]("review")


@pytest.mark.databases("sqlite", reason="U14: test_steps.py runs the same queries on the servers")
def test_steps_are_shown_and_signals_are_sent(
    app_factory: Callable[..., App],
    jobs: JobGroup,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # contract: U14
    @jobs.job(name="part", max_attempts=1, timeout=30)
    def part() -> None: ...

    @jobs.job(name="order", max_attempts=1, timeout=30)
    def order(ctx: Context) -> None:
        ctx.step("charge", str, "secret")
        ctx.child("parts", part.prepare())
        ctx.wait_signal("reviewed", review, timeout="3d")

    app = app_factory(jobs)
    monkeypatch.setattr("rowlock.cli.jobs.application_for", lambda *_: app)
    with TestApp(app) as t, commands(capsys, tmp_path) as cli:
        id = order.enqueue().id
        t.drain()
        ada, eve = (Visitor(app.dashboard(authorize=by_name), name) for name in ("ada", EVE))
        page = eve.text(f"/jobs/{id}")
        for words in ("It waits in step 'reviewed' for signal 'review'", "charge done", "Children: 1 succeeded"):
            assert words in page
        assert "secret" not in page + ada.text(f"/jobs/{id}") + cli("jobs", "show", str(id)).out
        assert "secret" in ada.text(f"/jobs/{id}?show=arguments")
        assert "secret" in cli("jobs", "show", str(id), "--payload", "--json").out
        assert f"Parent {id}" in eve.text(f"/jobs/{id + 1}")
        assert "part" not in cli("jobs", "list", "--waiting").out
        listed = eve.text("/jobs?waiting=yes")
        assert f"/jobs/{id}" in ada.get("/jobs?waiting=yes").text
        assert ("order" in listed, f"/jobs/{id + 1}" in ada.get("/jobs?waiting=yes").text) == (True, False)
        assert "Waiting in a step yes" in ada.text("/change?action=cancel&state=pending&waiting=yes")
        assert ada.get("/jobs?waiting=no").status_code == 400

        assert "did you mean review?" in cli("jobs", "signal", str(id), "reveiw", "7").sentence
        assert "doesn't fit" in cli("jobs", "signal", str(id), "review", '"7"').sentence
        cli("jobs", "signal", str(id), "review", "7")
        assert "Unread signals review" in eve.text(f"/jobs/{id}")
        t.drain()
        assert t.steps(id)["reviewed"].value == "7"
