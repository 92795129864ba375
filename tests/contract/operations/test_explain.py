"""Explaining why a job isn't running (H4), and the commands that fix it (O3)."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, TypedDict

import pytest

from rowlock import JobGroup
from rowlock.errors import NotFound
from rowlock.store.admin.explain import explain
from rowlock.store.jobs.known_jobs import announce
from rowlock.store.types.versions import JobVersion, KnownJob
from rowlock.types import Explanation, Reason
from support.cli import Result, commands
from support.databases import Database
from support.jobtable import FINGERPRINT, JobTable
from support.letters import NO_ARGUMENTS

PAIR = JobVersion("a", FINGERPRINT)
PROGRAM = {PAIR: KnownJob(("a",), None)}


def why(table: JobTable, id_: int, program: Any = PROGRAM) -> Explanation:
    return table.db.run(explain, id_, program, 3_600_000)


def test_explain_a_job_that_is_not_due(frozen_table: JobTable) -> None:  # contract: H4
    until = frozen_table.now() + timedelta(hours=3)
    [id_] = frozen_table.add(run_at=until)
    found = why(frozen_table, id_)
    assert (found.reason, found.facts["until"]) == (Reason.NOT_DUE, until)
    assert "in 3 h" in found.sentence


def test_explain_gives_the_advice_of_status_for_a_misspelled_queue(app_factory: Callable[..., Any]) -> None:
    # contract: H4
    app = app_factory()

    @app.job(name="charge", queue="billing", max_attempts=1, timeout=30)
    def charge() -> None: ...

    misspelled = charge.using(queue="biling").enqueue().id
    assert "start `rowlock run`" in app.jobs.explain(charge.enqueue().id).sentence
    sentence = app.jobs.explain(misspelled).sentence
    [advice] = (each.advice for each in app.status().problems if each.kind == "unserved_queue")
    assert ("typo for 'billing'" in advice, "rowlock run" in sentence) == (True, False)
    assert advice[1:-1] in sentence

    app.queue("biling")
    assert "start `rowlock run`" in app.jobs.explain(misspelled).sentence
    app.run_burst()
    assert app.jobs.get(misspelled).state == "succeeded"


def test_explain_names_the_failure_before_a_retry(frozen_table: JobTable) -> None:  # contract: H4
    [id_] = frozen_table.add(
        run_at=frozen_table.now() + timedelta(seconds=90), attempt=1, error_category="failed", error_class="ValueError"
    )
    found = why(frozen_table, id_)
    assert found.facts["error_class"] == "ValueError"
    assert "attempt 1 of 5 ended (failed: ValueError)" in found.sentence


def test_explain_names_the_holder_of_a_running_job(frozen_table: JobTable) -> None:  # contract: H4
    [lease] = frozen_table.running(claimed_by="host:1")
    found = why(frozen_table, lease.id)
    assert (found.reason, found.facts["holder"]) == (Reason.RUNNING, "host:1")
    assert found.facts["until"] == frozen_table.now() + timedelta(minutes=1)


@pytest.mark.parametrize(("most", "next_"), [(5, "pending"), (1, "dead")])
def test_an_expired_lease_waits_for_its_rescue(
    frozen_table: JobTable, most: int, next_: str
) -> None:  # contract: H4, L7
    [lease] = frozen_table.running(claimed_by="host:1", max_attempts=most)
    frozen_table.clock.move(minutes=1)
    found = why(frozen_table, lease.id)
    assert (found.reason, found.facts["next"]) == (Reason.LEASE_EXPIRED, next_)


def test_explain_a_job_without_attempts_left(frozen_table: JobTable) -> None:  # contract: H4, C5
    [id_] = frozen_table.add(attempt=5)
    assert why(frozen_table, id_).reason is Reason.EXHAUSTED


def test_explain_a_due_job_that_waits_for_a_slot(frozen_table: JobTable) -> None:  # contract: H4
    frozen_table.db.run(announce, {PAIR})
    frozen_table.add(3, priority=5)
    frozen_table.add(2, priority=5, run_at=frozen_table.now() + timedelta(hours=1))
    frozen_table.add(4, run_at=frozen_table.now() - timedelta(hours=1))
    frozen_table.add(2, queue="other")
    first, second = frozen_table.add(2)
    frozen_table.add(3, priority=200)
    assert [why(frozen_table, id_).reason for id_ in (first, second)] == [Reason.DUE] * 2
    assert [why(frozen_table, id_).facts["before"] for id_ in (first, second)] == [7, 8]
    assert "8 due jobs are before it" in why(frozen_table, second).sentence


def test_the_count_of_jobs_ahead_is_capped(frozen_table: JobTable) -> None:  # contract: H4
    frozen_table.db.run(announce, {PAIR})
    frozen_table.add(1_001, priority=5)
    [id_] = frozen_table.add()
    found = why(frozen_table, id_)
    assert found.facts["before"] == 1_000
    assert "1,000 due jobs or more" in found.sentence


def test_explain_reports_no_recent_worker_heartbeat(frozen_table: JobTable) -> None:  # contract: H4, S7
    [id_] = frozen_table.add()
    assert why(frozen_table, id_).reason is Reason.NO_WORKER
    frozen_table.db.run(announce, {PAIR})
    assert why(frozen_table, id_).reason is Reason.DUE
    frozen_table.clock.move(minutes=12)
    found = why(frozen_table, id_)
    assert found.reason is Reason.NO_WORKER
    assert "for 12 min" in found.sentence


def test_explain_reports_an_unknown_job(frozen_table: JobTable) -> None:  # contract: H4, S7
    [id_] = frozen_table.add(job="old.name")
    found = why(frozen_table, id_)
    assert (found.reason, found.facts["known_here"], found.facts["announced_at"]) == (Reason.NO_PROGRAM, False, None)
    frozen_table.db.run(announce, {JobVersion("old.name", FINGERPRINT)})
    assert why(frozen_table, id_).reason is Reason.DUE  # another program's worker knows the job
    frozen_table.clock.move(minutes=30)
    found = why(frozen_table, id_)
    assert found.reason is Reason.NO_PROGRAM
    assert "for 30 min" in found.sentence


@pytest.mark.parametrize(
    ("category", "job", "remedies"),
    [
        ("unknown_job", "a", ["replay_runnable", "replay", "purge"]),
        ("unknown_job", "b", ["replay", "purge"]),
        ("corrupt_payload", "a", ["replay", "purge"]),
    ],
)
def test_explain_gives_advice_for_a_blocked_job(
    frozen_table: JobTable, category: str, job: str, remedies: list[str]
) -> None:
    # contract: H4, O3
    [id_] = frozen_table.add(state="blocked", error_category=category, job=job, finished_at=frozen_table.now())
    found = why(frozen_table, id_)
    assert (found.reason, found.facts["category"], found.facts["remedies"]) == (Reason.BLOCKED, category, remedies)


def test_explain_a_finished_job(frozen_table: JobTable) -> None:  # contract: H4
    at = {"finished_at": frozen_table.now(), "attempt": 5}
    [dead] = frozen_table.add(state="dead", error_category="failed", error_class="ValueError", error_summary="no", **at)
    [done] = frozen_table.add(state="succeeded", **at)
    [cancelled] = frozen_table.add(state="cancelled", **at)
    found = why(frozen_table, dead)
    assert found.reason is Reason.DEAD
    assert "(failed: ValueError: no)" in found.sentence
    assert why(frozen_table, done).reason is Reason.SUCCEEDED
    assert why(frozen_table, cancelled).reason is Reason.CANCELLED
    with pytest.raises(NotFound):
        why(frozen_table, 10_000)


# --- through the application and the command ---------------------------------------------------------------------

SOURCE = """
import os
from rowlock import App

app = App(os.environ["APP_URL"])

@app.job(name="work", max_attempts=3, timeout=5)
def work() -> None: ...
"""


@pytest.fixture
def cli(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Callable[..., Result]]:
    folder = tmp_path / "program"
    folder.mkdir()
    (folder / "explained.py").write_text(SOURCE)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("APP_URL", database.url)
    monkeypatch.setenv("ROWLOCK_APP", "explained:app")
    with commands(capsys, folder) as run:
        yield run


def test_the_explain_and_release_commands(
    cli: Callable[..., Result], frozen_table: JobTable
) -> None:  # contract: H4, O3
    row = {"job": "work", "fingerprint": NO_ARGUMENTS, "state": "blocked", "error_category": "unknown_job"}
    first, _ = frozen_table.add(2, **row, finished_at=frozen_table.now())
    [other] = frozen_table.add(**{**row, "job": "telegram"}, finished_at=frozen_table.now())
    said = cli("jobs", "explain", str(first))
    assert said.out.startswith(f"job {first} was blocked")
    assert "rowlock jobs replay --runnable" in said.out
    assert cli("jobs", "explain", str(first), "--json").json["reason"] == "blocked"
    assert "No job has the id 99999" in cli("jobs", "explain", "99999").sentence
    assert cli("jobs", "replay", "--runnable", "--dry-run").out == "2 jobs would be replayed\n"
    assert "Add --yes" in cli("jobs", "replay", "--runnable").sentence
    assert cli("jobs", "replay", "--runnable", str(first), "--yes").out == "1 job replayed\n"
    assert cli("jobs", "replay", "--runnable", "--yes", "--json").json == {"count": 1, "conflicts": 0, "dry_run": False}
    assert [row.state for row in frozen_table.rows()] == ["pending", "pending", "blocked"]
    assert "'telegram' at all" in cli("jobs", "replay", "--runnable", str(other), "--yes").sentence


class OldLine(TypedDict):
    tags: list[str]


class NewLine(TypedDict):
    tags: dict[str, int]


@pytest.mark.parametrize("state", ["pending", "blocked"])
def test_explain_shows_how_the_signature_changed(app_factory: Any, frozen_table: JobTable, state: str) -> None:
    # contract: H4
    def before(to: str, order: int, lines: list[OldLine], copy: bool = False, same: int = 0) -> None: ...
    def after(cc: str, order: str | None, lines: list[NewLine], copy: bool, same: int = 0, new: int = 0) -> None: ...

    old, new = JobGroup(), JobGroup()
    old.job(name="send", max_attempts=1, timeout=5)(before)
    new.job(name="send", max_attempts=1, timeout=5)(after)
    id = app_factory(old).declared_jobs["send"].enqueue("ann", 7, []).id
    if state == "blocked":
        frozen_table.change(id, state=state, error_category="schema_mismatch", finished_at=frozen_table.now())
    assert app_factory(new).jobs.explain(id).facts["signature_changes"] == [
        "'to' was removed",
        "'cc' was added",
        "'copy' is now required",
        "'lines.tags' changed from list[str] to dict[str, int]",
        "'order' changed from int to str | None",
    ]
