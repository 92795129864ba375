"""No report says that a worker runs a job after that worker has gone (H4)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from rowlock import App
from rowlock.store.workers import write_alive, write_end
from support.cli import commands
from support.databases import Database
from support.jobtable import JobTable
from support.visitor import Visitor, by_name


@pytest.mark.parametrize("gone", ["exited", "silent", None])
def test_a_job_with_a_lease_says_whether_its_worker_is_there(
    app_factory: Callable[..., App],
    database: Database,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    gone: str | None,
) -> None:  # contract: H4
    app = app_factory()
    with JobTable(database, real_time=True) as table:
        [(id, *_)] = table.running(lease=timedelta(hours=1), claimed_by="w1", max_attempts=1)
        table.db.run(write_alive, "w1", "1", {"default": 1}, hangs=gone == "silent")
        table.db.run(write_alive, "w2", "1", {"default": 1})
        table.db.run(write_end, ["w1" if gone == "exited" else "w2"], leaves_jobs=True)
    explanation = app.jobs.explain(id)
    assert (app.jobs.get(id).worker_gone, explanation.reason) == (gone, "worker_gone" if gone else "running")
    assert ("it becomes dead after its lease" in explanation.sentence) == bool(gone)

    visitor = Visitor(app.dashboard(authorize=by_name))
    page, job_list = visitor.text(f"/jobs/{id}"), visitor.text("/jobs?state=running")
    assert {"is running it" in page, "is running it" in explanation.sentence, "running on w1" in job_list} == {not gone}
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
    with commands(capsys, tmp_path) as cli:
        rows = cli("jobs", "list").out
        worker_rows = cli("workers").out
        cancelled = cli("jobs", "cancel", str(id)).out
    assert ("is running" in cancelled) == (not gone)
    assert {"left unfinished" in text for text in (worker_rows, visitor.text("/workers"))} == {gone == "silent"}
    if gone:
        assert all(gone in text for text in (page, job_list, rows))
    assert ("running" in page.replace("if a worker is running", "")) == ("running" in rows) == (gone != "exited")
