"""No report says that a worker runs a job after that worker has gone (H4)."""

import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App, JobGroup
from rowlock.errors import InvalidState
from rowlock.store import schema
from rowlock.store.workers import write_alive, write_end
from support.cli import commands
from support.databases import Database
from support.jobtable import JobTable
from support.visitor import Visitor, by_name
from support.waiting import wait_until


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


@pytest.mark.sql
@pytest.mark.parametrize("since_then", ["nothing", "a heartbeat", "another lease"])
def test_an_expired_lease_shows_a_killed_worker_before_its_heartbeat_does(
    app_factory: Callable[..., App], database: Database, since_then: str
) -> None:  # contract: H4, H7
    app = app_factory()
    with JobTable(database, real_time=True) as table:
        [(id, *_)] = table.running(lease=timedelta(seconds=-5), claimed_by="w1")
        table.db.run(write_alive, "w1", "1", {"default": 2})
        if since_then != "a heartbeat":
            backdate = schema.worker.update().values(seen_at=datetime.now(UTC) - timedelta(seconds=20))
            table.db.run(lambda conn, _db: conn.execute(backdate).rowcount)
        if since_then == "another lease":
            table.running(lease=timedelta(hours=1), claimed_by="w1", job="b")
        is_silent = since_then == "nothing" and table.db.dialect.has_server
    visitor = Visitor(app.dashboard(authorize=by_name))
    assert (app.jobs.get(id).worker_gone, app.jobs.explain(id).reason) == ("silent", "lease_expired")
    assert "w1 is silent" in visitor.text("/jobs?state=running&job=a")
    assert "its worker is silent" in visitor.text(f"/jobs/{id}")
    assert [each.is_alive for each in app.workers.list()] == [not is_silent]
    assert ("left unfinished" in visitor.text("/workers")) == is_silent
    assert ("No worker is running" in visitor.text("/")) == is_silent


def test_expired_leases_dont_allow_a_replay_beside_an_abandoned_handler(
    app_factory: Callable[..., App], database: Database
) -> None:  # contract: U21
    app = app_factory()
    with JobTable(database, real_time=True) as table:
        [id] = table.dead(error_category="abandoned", claimed_by="w1", compensation="outstanding")
        table.running(lease=timedelta(seconds=-5), claimed_by="w1")
        table.db.run(write_alive, "w1", "1", {"default": 2})
        backdate = schema.worker.update().values(seen_at=datetime.now(UTC) - timedelta(seconds=20))
        table.db.run(lambda conn, _db: conn.execute(backdate).rowcount)
    with pytest.raises(InvalidState, match="may still be running in worker w1"):
        app.jobs.replay(id)


@pytest.mark.sql
def test_a_running_job_can_be_read_before_the_migration_of_the_worker_table(
    app_factory: Callable[..., App], table: JobTable
) -> None:  # contract: H4
    app = app_factory()
    [(id, *_)] = table.running(claimed_by="w1")
    statements: list[str] = []
    engine = app.databases["default"].engine()
    sa.event.listen(engine, "before_cursor_execute", lambda _conn, _cursor, sql, *_: statements.append(sql))
    assert app.jobs.get(id) == app.jobs.list().items[0]
    assert ["running_rows" in sql for sql in statements if "rowlock_worker" in sql] == [False, False]


def test_a_worker_stays_alive_when_another_worker_of_its_process_ends(
    app_factory: Callable[..., App],
) -> None:  # contract: H4, H7
    exports, mails = JobGroup(), JobGroup()
    may_end = threading.Event()

    @exports.job(name="export", max_attempts=1, timeout=300)
    def export() -> None:
        may_end.wait()

    @mails.job(name="mail", queue="mail", max_attempts=1, timeout=300)
    def mail() -> None: ...

    app, other = app_factory(exports), app_factory(mails)
    job = export.enqueue()
    mail.enqueue()
    with app.worker_thread():
        try:
            wait_until(lambda: app.jobs.get(job.id).state == "running")
            other.run_burst()
            assert app.jobs.explain(job.id).reason == "running"
            wait_until(lambda: [set(each.queues) for each in app.workers.list()] == [{"default"}])
        finally:
            may_end.set()
    assert app.workers.list() == ()
