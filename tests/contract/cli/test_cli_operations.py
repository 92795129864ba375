"""The commands that change data (replay, purge, queues), and their audit entries (O2, O5, O6)."""

import io
import re
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from rowlock import App, Batch, BatchEnded
from rowlock.admin.jobs import StoredJobs
from rowlock.features.batches.callbacks import begin, end_batches
from rowlock.features.batches.sql import add
from rowlock.features.results.codec import result_attachment
from rowlock.model.attempts.attachments import Attachment
from rowlock.model.attempts.progress import Progress
from rowlock.model.attempts.settlement import ErrorCategory, Settlement, State
from rowlock.model.jobs.limits import read_limit
from rowlock.store import schema
from rowlock.store.admin.limits import declare_limits
from rowlock.store.attachments import save_if_current
from rowlock.store.feature import Attached
from rowlock.store.jobs.settle import settle
from rowlock.store.workers import write_alive
from support.cli import Result, commands
from support.databases import Database
from support.jobtable import JobTable
from support.letters import NO_ARGUMENTS
from support.signatures import taking
from support.visitor import Visitor, by_name

Cli = Callable[..., Result]

PROGRAM = """
import os
from rowlock import App

app = App(os.environ["NEWS_URL"])

@app.job(name="a", max_attempts=3, timeout=5)
def a() -> None: ...

@app.job(name="mail", queue="mail", max_attempts=3, timeout=5)
def mail() -> None: ...
"""


@pytest.fixture
def cli(
    tmp_path: Path, database: Database, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Cli]:
    folder = tmp_path / "program"
    folder.mkdir()
    (folder / "news.py").write_text(PROGRAM)
    (folder / "pyproject.toml").write_text('[tool.rowlock]\napp = "news:app"\n')
    monkeypatch.chdir(folder)
    monkeypatch.delenv("ROWLOCK_APP", raising=False)
    monkeypatch.setenv("NEWS_URL", database.url)
    with commands(capsys, folder) as run:
        yield run


@pytest.fixture
def folder_without(cli: Cli) -> None:
    """Delete the pyproject.toml that names the app."""
    Path("pyproject.toml").unlink()


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_confirmation_covers_only_the_jobs_that_it_counted(
    cli: Cli, table: JobTable, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: O4
    table.add(3)
    monkeypatch.setattr("sys.stdin", Terminal())
    monkeypatch.setattr("typer.confirm", lambda *_, **__: table.add(2))
    cli("jobs", "cancel", "--state", "pending")
    assert table.states() == ["cancelled"] * 3 + ["pending"] * 2


@pytest.mark.sql
@pytest.mark.parametrize(("command", "done"), [("replay", "replayed"), ("purge", "purged")])
def test_dead_letters(cli: Cli, table: JobTable, command: str, done: str) -> None:  # contract: O2, O6
    first = table.dead(3, queue="a", fingerprint=NO_ARGUMENTS)
    rest = table.dead(2, queue="b", fingerprint=NO_ARGUMENTS)
    [running] = [lease.id for lease in table.running()]

    def gone(ids: list[int]) -> bool:
        rows = table.rows(ids)
        return rows == [] or {row.state for row in rows} == {"pending"}

    records = ("jobs", command)
    assert cli(*records, "--queue", "a", "--dry-run").out == f"3 jobs would be {done}\n"
    assert not gone(first)
    assert "Add --yes, or --dry-run" in cli(*records, "--queue", "a").sentence
    assert not gone(first)
    assert cli(*records, "--queue", "a", "--limit", "1", "--yes").out == f"1 job {done}\n"
    assert gone(first[:1])
    assert not gone(first[1:])
    result = cli(
        *records, "--state", "dead", "--job", "a", "--older-than", "0s", "--queue", "a", "-y", "--by", "ann", "--json"
    )
    assert result.json == {"count": 2, "conflicts": 0, "dry_run": False}
    assert gone(first)
    assert cli(*records, str(rest[0])).out == f"1 job {done}\n"  # an explicit id needs no confirmation
    assert "it is running, not dead or blocked" in cli(*records, str(running)).sentence
    assert "No job has the id 9999" in cli(*records, "9999").sentence
    for wrong in ((), ("1", "--queue", "a"), ("1", "--limit", "3"), ("--older-than", "soon", "-y")):
        assert cli(*records, *wrong).sentence
    allowed = "dead or blocked or cancelled" if done == "replayed" else "dead or blocked"
    assert f"Select {allowed} jobs" in cli(*records, "--state", "pending").sentence
    found = cli("audit", "--json").json["items"]
    assert [(entry["action"], entry["count"], entry["by"]) for entry in found] == [
        (command, 1, None),
        (command, 2, "ann"),
        (command, 1, None),
    ]
    assert found[1]["detail"] == {"state": "dead", "job": "a", "queue": "a", "older_than": 0.0}


@pytest.mark.parametrize("command", ["replay", "purge", "cancel"])
def test_no_confirmation_is_asked_when_nothing_matches(
    cli: Cli, table: JobTable, command: str
) -> None:  # contract: O2, O3, O4
    said = cli("jobs", command, "--job", "a")
    assert said.code == 0
    assert said.out.startswith("0 jobs ")
    assert cli("jobs", command, "--job", "a", "--json").json == {"count": 0, "conflicts": 0, "dry_run": False}


@pytest.mark.parametrize("command", ["replay", "purge", "cancel"])
def test_a_command_takes_both_an_id_and_an_application(
    cli: Cli, table: JobTable, folder_without: None, command: str
) -> None:  # contract: O2, Z1
    assert cli("jobs", command, "news:app", "--job", "a").out.startswith("0 jobs ")
    assert "No job has the id 77" in cli("jobs", command, "77", "news:app").sentence
    for wrong in ("0", "-", "news", "9" * 30):
        assert "neither a job ID" in cli("jobs", command, wrong, "news:app").sentence


@pytest.mark.sql
@pytest.mark.parametrize(
    ("command", "state"),
    [
        ("replay", "dead"),
        ("purge", "dead"),
        ("cancel", "pending"),
        ("run-now", "pending"),
        ("prioritize --to 1", "pending"),
        ("rerun", "succeeded"),
    ],
)
def test_a_change_takes_several_ids(cli: Cli, table: JobTable, command: str, state: str) -> None:  # contract: O2
    later = table.now() + timedelta(hours=1)
    *ids, other = table.add(4, state=state, run_at=later, fingerprint=NO_ARGUMENTS)
    change = ("jobs", *command.split(), *map(str, ids), str(ids[0]))
    before = table.rows()

    assert cli(*change, "news:app", "--dry-run").out.startswith("3 jobs would be ")
    assert "3 jobs would be" in cli(*change).sentence  # there is no terminal to ask
    assert "either an ID or filters" in cli(*change, "--queue", "a", "--yes").sentence
    assert table.rows() == before

    result = cli(*change, "--yes", "--json", "--by", "ann")
    assert (result.code, result.json["count"]) == (0, 3)
    assert len(result.json.get("new_ids", ())) == (3 if command == "rerun" else 0)
    assert table.row(other) == before[-1]
    assert command == "rerun" or not set(table.rows(ids)) & set(before)
    entries = cli("audit", "--json").json["items"]
    assert [(each["detail"]["id"], each["by"]) for each in reversed(entries)] == [(id, "ann") for id in ids]


@pytest.mark.sql
@pytest.mark.parametrize("asks", [True, False])
def test_a_refused_id_is_explained_and_the_others_are_changed(
    cli: Cli, table: JobTable, monkeypatch: pytest.MonkeyPatch, asks: bool
) -> None:  # contract: O2
    [pending] = table.add()
    [first], [same_key], [last] = (table.dead(key=key, fingerprint=NO_ARGUMENTS) for key in "aab")
    replay = ("jobs", "replay", *map(str, (last, 9999, pending, same_key, first)))
    questions: list[str] = []
    monkeypatch.setattr("sys.stdin", Terminal())
    monkeypatch.setattr("typer.confirm", lambda question, **_: questions.append(question) or True)
    skipped = sorted([9999, pending, same_key])

    plan = cli(*replay, "--dry-run", "--json")
    assert (plan.code, plan.json["count"], plan.json["skipped_ids"]) == (1, 2, skipped)
    result = cli(*replay, *(() if asks else ("--yes",)))
    assert (result.code, result.out) == (1, f"2 jobs replayed. Not replayed: {', '.join(map(str, skipped))}.\n")
    for why in ("No job has the id 9999", f"Job {pending} can't be replayed", f"job {first} has the same key"):
        assert result.err.count(why) == 1
    assert questions == (["Replay 2 jobs?"] if asks else [])
    assert table.states([first, same_key, last]) == ["pending", "dead", "pending"]


def test_a_wrong_word_among_ids_changes_nothing(cli: Cli, table: JobTable) -> None:  # contract: O2, Z1
    one, two = map(str, table.dead(2))
    for words in ([f"{one},{two}"], [f"{one} {two}"], [one, "x", two], ["news:app", one], [one, two, "0"]):
        assert "neither a job ID" in cli("jobs", "purge", *words, "--yes").sentence
    assert "APP '7x'" in cli("jobs", "purge", one, two, "7x", "--yes").sentence
    for words in (["", one], [one, "", two], [one, ""]):
        assert cli("jobs", "purge", *words, "--yes").code == 2
    assert table.states() == ["dead", "dead"]
    assert "takes one ID" in cli("jobs", "explain", one, two).sentence


def test_a_failure_among_several_ids_says_how_far_the_command_got(cli: Cli, table: JobTable) -> None:  # contract: O2
    ids = table.dead(3)
    purge = StoredJobs.purge

    def fail_second(self: StoredJobs, id: int, **options: Any) -> Any:
        if id == ids[1]:
            raise ConnectionError
        return purge(self, id, **options)

    with mock.patch.object(StoredJobs, "purge", fail_second):
        result = cli("jobs", "purge", *map(str, ids), "--yes")
    assert (result.code, f"stopped at job {ids[1]}" in result.err) == (1, True)
    assert [row.id for row in table.rows()] == ids[1:]


def test_names_precede_the_application_argument(
    cli: Cli, table: JobTable, folder_without: None
) -> None:  # contract: H4, O5
    [id_] = table.dead(job="a")
    assert cli("jobs", "show", str(id_), "news:app").code == 0
    assert "is dead" in cli("jobs", "explain", str(id_), "news:app").out
    assert cli("queues", "pause", "mail", "news:app").out == "queue 'mail' is paused\n"
    assert cli("queues", "resume", "mail", "news:app").out == (
        "queue 'mail' was resumed, so workers can claim from it again\n"
    )
    assert cli("queues", "resume", "mail", "news:app").out == "queue 'mail' wasn't paused\n"
    assert "nowhere" in cli("schedules", "accept", "nowhere", "news:app").sentence


def test_a_conflict_is_reported(cli: Cli, table: JobTable) -> None:  # contract: O2
    [old] = table.dead(key="k")
    [holder] = table.add(key="k")
    assert cli("jobs", "replay", "--state", "dead", "--yes").out == (
        "0 jobs replayed. Left out: 1 job whose key is taken, by an active job or by an older one of the selection.\n"
    )
    assert f"job {holder}" in cli("jobs", "replay", str(old)).sentence


def test_a_terminal_user_is_asked_to_confirm(cli: Cli, table: JobTable, monkeypatch: pytest.MonkeyPatch) -> None:
    # contract: O2
    table.dead(2)
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    assert cli("jobs", "purge", "--state", "dead").code == 1
    assert len(table.rows()) == 2
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert "2 jobs purged" in cli("jobs", "purge", "--state", "dead").out
    assert table.rows() == []


def test_a_queue_is_paused_listed_and_resumed(cli: Cli, table: JobTable) -> None:  # contract: O5, O1, O6
    table.add(3, queue="mail")
    table.dead(2, queue="other")
    assert cli("queues", "pause", "mail", "--by", "ann").out == "queue 'mail' is paused\n"
    assert cli("queues", "pause", "mail").out == "queue 'mail' was already paused\n"
    assert table.claim(queue="mail") == []
    found = {queue["name"]: queue for queue in cli("queues", "list", "--json").json}
    assert list(found) == ["default", "mail", "other"]
    assert found["mail"]["paused_at"].endswith("Z")
    assert (found["mail"]["slots_per_worker"], found["mail"]["table"]) == (4, None)
    assert found["mail"]["counts"][0].pop("oldest").endswith("Z")
    assert found["mail"]["counts"] == [
        {
            "queue": "mail",
            "state": "pending",
            "count": 3,
            "retrying": 0,
            "waiting": 0,
            "scheduled": 0,
            "estimated": False,
            "failing": 0,
            "due": 3,
        }
    ]
    assert (found["other"]["paused_at"], found["other"]["slots_per_worker"]) == (None, None)
    lines = [line.split() for line in cli("queues", "list").out.splitlines()]
    assert lines[0] == ["queue", "paused", "slots", "table", "due", "running"]
    assert lines[2][0] == "mail"
    assert lines[2][3:] == ["4", "3", "0"]
    assert cli("queues", "resume", "mail", "--json").json == {"queue": "mail", "paused": False, "changed": True}
    assert cli("queues", "resume", "mail", "--json").json["changed"] is False
    assert "queue is" in cli("queues", "pause", " ").sentence
    assert [re.split("  +", line)[1:] for line in cli("audit").out.splitlines()] == [
        ["by", "what"],
        ["Resumed queue 'mail'."],
        ["ann", "Paused queue 'mail'."],
    ]


def test_pausing_an_unknown_queue_works_with_a_warning(cli: Cli, table: JobTable) -> None:  # contract: O5
    table.add(1, queue="other")  # another program's
    assert cli("queues", "pause", "other").err == ""
    assert cli("queues", "pause", "mail").err == ""
    slip = cli("queues", "pause", "mial")
    assert slip.out == "queue 'mial' is paused\n"
    assert "no queue 'mial'" in slip.err
    assert "The known queues are 'default', 'mail', 'other'" in slip.err


@pytest.mark.sql
def test_a_filter_with_an_unknown_job_name_warns(cli: Cli, table: JobTable) -> None:  # contract: O2, Z1
    table.dead(job="theirs")
    for command in (("list",), ("replay", "--state", "dead"), ("cancel",)):
        assert "this application has no job 'mial' (did you mean mail?)" in cli("jobs", *command, "--job", "mial").err
        assert cli("jobs", *command, "--job", "mail").err == ""
    assert cli("jobs", "list", "--job", "theirs").err == ""


@pytest.mark.sql
def test_the_audit_is_filtered_and_paged(cli: Cli, table: JobTable) -> None:  # contract: O6
    for id_ in table.dead(3):
        cli("jobs", "purge", str(id_), "--by", "ann")
    cli("queues", "pause", "mail", "--by", "bob")
    page = cli("audit", "--action", "purge", "--limit", "2")
    assert len(page.out.splitlines()) == 3
    after = page.err.split("--after ")[1].strip()
    assert len(cli("audit", "--action", "purge", "--after", after, "--json").json["items"]) == 1
    assert [entry["action"] for entry in cli("audit", "--by", "bob", "--json").json["items"]] == ["pause"]
    assert cli("audit", "--action", "destroy").code == 2


def test_show_explains_why_a_job_failed(cli: Cli, table: JobTable) -> None:
    # contract: S6, S8, H4
    [lease] = table.running(claimed_by="host:1", max_attempts=1)
    failure = {
        "category": ErrorCategory.FAILED,
        "error_class": "shop.NoPrice",
        "location": "shop/pay.py:7 price <- shop/job.py:3 pay",
    }
    table.db.run(settle, [Settlement(lease.id, lease.token, State.DEAD, "failed", **failure)])  # type: ignore[arg-type]
    assert "shop.NoPrice at shop/pay.py:7 price\n" in cli("jobs", "list").out
    shown = cli("jobs", "show", str(lease.id))
    assert shown.out.startswith(f"job {lease.id} is dead: it died at ")
    assert 'App(errors="full")' in shown.out.splitlines()[0]
    assert "  host:1  failed   shop.NoPrice at shop/pay.py:7 price <- " in shown.out.splitlines()[-1]
    document = cli("jobs", "show", str(lease.id), "--json").json
    assert document["explanation"]["reason"] == "dead"
    assert [attempt["worker"] for attempt in document["attempts"]] == ["host:1"]


def test_show_has_progress_and_result(cli: Cli, table: JobTable) -> None:
    # contract: P1 P2
    [lease] = table.running()
    table.db.run(save_if_current, [Attached(lease.id, lease.token, Attachment("progress", Progress(3, 10, "page 3")))])
    result = result_attachment('{"total": 5}', 60_000_000_000)
    table.db.run(settle, [Settlement(lease.id, lease.token, State.SUCCEEDED, "succeeded", attachment=result)])
    shown = cli("jobs", "show", str(lease.id)).out
    assert shown.startswith(f"job {lease.id} succeeded at ")
    assert "error_class" not in shown  # it is empty
    assert re.search(r"^progress +3 of 10: page 3$", shown, re.MULTILINE)
    assert "total" not in shown  # it can be a secret, like the payload
    assert '{"total": 5}' in cli("jobs", "show", str(lease.id), "--payload").out
    document = cli("jobs", "show", str(lease.id), "--payload", "--json").json
    assert (document["result"], document["progress"]["done"]) == ('{"total": 5}', 3)


def test_show_has_the_batch_and_what_it_waits_for(cli: Cli, table: JobTable) -> None:
    # contract: P3
    batch = table.db.run(
        begin, App().declare("last", signature=taking(BatchEnded), max_attempts=1, timeout=5).prepare()
    )
    done, dead = table.add(state="succeeded") + table.dead(batch_id=batch)
    [left] = table.add()
    table.db.run(add, [(Batch(batch), record) for record in (done, dead, left)])
    assert re.search(rf"^batch_id +{batch}$", cli("jobs", "show", str(dead)).out, re.MULTILINE)
    shown = cli("batches", "show", str(batch)).out
    assert f"batch {batch} is open: 1 job hasn't ended, for example job {left}. `rowlock jobs explain {left}`" in shown
    table.change(left, state="cancelled")
    assert f"all jobs of batch {batch} have ended" in cli("batches", "show", str(batch)).out
    [then] = table.db.run(end_batches).ended
    shown = cli("batches", "show", str(batch))
    assert f"batch {batch} has ended, and job {then.enqueued.id} ('last') was enqueued" in shown.out
    document = cli("batches", "show", str(batch), "--json").json
    assert [document[name] for name in ("succeeded", "dead", "cancelled", "purged")] == [1, 1, 1, 0]
    assert "No batch has the id 99" in cli("batches", "show", "99").err


@pytest.mark.sql
def test_limits(cli: Cli, table: JobTable) -> None:  # contract: F4, O6
    limits = [read_limit("partner", 5, None, None, None), read_limit("mail", None, 60, "1m", None)]
    table.db.run(declare_limits, limits)
    [held] = table.running(lock_name="a", limit_name="partner:7")
    [waiting] = table.add(lock_name="a", limit_name="partner:7")

    def shown() -> list[list[str]]:
        return [re.split(r"  +", line.strip()) for line in cli("limits").out.splitlines()[1:]]

    assert shown() == [["mail", "60", "60 s", "the program", "0"], ["partner", "5", "the program", "1"]]
    assert cli("limits", "set", "partner", "--concurrency", "0", "--by", "ann").out == (
        "limit 'partner' was changed, and keeps the new values until you reset it\n"
    )
    table.db.run(declare_limits, limits)  # the next deploy
    assert shown()[1] == ["partner", "0", "an operator (declared: concurrency 5)", "1"]
    assert cli("limits", "reset", "partner", "--json").json == {"limit": "partner", "changed": True}
    assert [limit["concurrency"] for limit in cli("limits", "list", "--json").json] == [None, 5]
    assert "did you mean partner" in cli("limits", "set", "partners", "--concurrency", "1").sentence
    assert "nothing to set" in cli("limits", "set", "partner").sentence
    assert [entry["action"] for entry in cli("audit", "--json").json["items"]] == ["limit", "limit"]
    assert "partner:7" in cli("jobs", "show", str(held.id)).out
    assert cli("jobs", "show", str(waiting), "--json").json["lock_name"] == "a"


def test_a_changed_limit_shows_its_declared_values(
    cli: Cli, table: JobTable, app_factory: Callable[..., App]
) -> None:  # contract: F4, D1
    app = app_factory()
    ada = Visitor(app.dashboard(authorize=by_name))
    table.db.run(declare_limits, [read_limit("partner", 5, 90, "1m", None), read_limit("mail", None, 60, "1m", None)])
    assert "declared:" not in (cli("limits").out + ada.text("/limits")).lower()

    app.limits.set("partner", concurrency=2, rate=30)
    app.limits.set("mail", concurrency=3)
    table.db.run(declare_limits, [read_limit("partner", 8, 90, "1m", None)])  # the next deploy
    values = [
        (each.concurrency, each.declared_concurrency, each.rate, each.declared_rate) for each in app.limits.list()
    ]
    assert values == [(3, None, 60, 60), (2, 8, 30, 90)]
    assert [each["declared_concurrency"] for each in cli("limits", "list", "--json").json] == [None, 8]
    for shown in (cli("limits").out, ada.text("/limits")):
        assert re.search(r"(?si)mail.*declared: any concurrency, rate 60.*declared: concurrency 8, rate 90", shown)


def test_workers(cli: Cli, table: JobTable) -> None:  # contract: H7
    assert "No worker is running. `rowlock run` starts one." in cli("workers").out
    table.running(claimed_by="host:7", job="export")
    table.db.run(write_alive, "host:7", "1.0", {"reports": 3})
    assert re.fullmatch(r"host:7 +alive +.*Z +1.0 +reports 3 +export 1", cli("workers").out.splitlines()[1])
    [worker] = cli("workers", "--json").json
    assert (worker["name"], worker["running"], worker["is_alive"]) == ("host:7", {"export": 1}, True)


@pytest.mark.sql
def test_lists_show_how_long_the_last_attempt_ran(cli: Cli, table: JobTable) -> None:  # contract: O1
    claimed_at = datetime.now(UTC) - timedelta(hours=5)
    ended = {"claimed_at": claimed_at, "finished_at": claimed_at + timedelta(seconds=42), "attempt": 1}
    [succeeded] = table.add(state="succeeded", **ended)
    [failed] = table.add(state="dead", error_category="failed", **ended)
    [running] = table.running()
    table.change(running.id, claimed_at=claimed_at)
    # For these, the time from the claim to the end includes a wait.
    table.add(state="cancelled", error_category="cancelled", **ended)
    table.add(state="dead", error_category="attempts_exhausted", **ended)
    table.add(state="dead", error_category="rejected", compensation="done", **ended)
    table.add(error_category="failed", claimed_at=claimed_at, attempt=1)
    # A shutdown has stored the end of this attempt, but the job was only ended after its lease.
    [interrupted] = table.add(state="dead", error_category="failed", **ended)
    attempt = {"job_id": interrupted, "attempt": 1, "outcome": "failed", "started_at": claimed_at}
    attempt["ended_at"] = claimed_at + timedelta(seconds=8.9)
    table.db.run(lambda conn, _db: conn.execute(schema.attempt.insert().values(attempt)).rowcount)
    expected = {succeeded: "42 s", failed: "42 s", running.id: "5 h", interrupted: "8.9 s"}

    header, *lines = cli("jobs", "list").out.splitlines()
    column = slice(header.index("run time"), header.index("key"))
    assert len(lines) == 8
    assert {int(line.split()[0]): ran for line in lines if (ran := line[column].strip())} == expected

    page = Visitor(sys.modules["news"].app.dashboard(authorize=by_name)).get("/jobs").text
    cells = re.findall(r'id="record-(\d+)".*?data-before="\w+">([^<]*)<', page, re.DOTALL)
    sys.modules["news"].app.close()
    assert {int(id): ran.strip() for id, ran in cells if ran} == expected
