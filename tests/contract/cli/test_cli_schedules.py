"""`rowlock schedules` (list, accept, forget, explain), and how `rowlock check` treats cron expressions (T7, T8)."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

from rowlock import App
from rowlock.store import schema
from support.cli import Result, commands
from support.databases import Database
from support.schedulers import register

Cli = Callable[..., Result]
PROGRAM = """
import os
from rowlock import App, Cron

app = App(os.environ["NEWS_URL"])

@app.job(name="hourly", max_attempts=3, timeout=5, schedule="0 * * * *")
def hourly() -> None: ...

@app.job(name="fresh", max_attempts=3, timeout=5, schedule=Cron("30 4 * * 1-5", timezone="Europe/Berlin"))
def fresh() -> None: ...

@app.job(name="digest", max_attempts=3, timeout=5)
def digest(user: int, language: str = "en") -> None: ...
"""


@pytest.fixture
def folder(tmp_path: Path, database: Database, monkeypatch: pytest.MonkeyPatch) -> Path:
    made = tmp_path / "program"
    made.mkdir()
    (made / "news.py").write_text(PROGRAM)
    (made / "pyproject.toml").write_text('[tool.rowlock]\napp = "news:app"\n')
    monkeypatch.chdir(made)
    monkeypatch.delenv("ROWLOCK_APP", raising=False)
    monkeypatch.setenv("NEWS_URL", database.url)
    return made


@pytest.fixture
def cli(folder: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Cli]:
    with commands(capsys, folder) as run:
        yield run


@pytest.fixture
def seen(app_factory: Callable[..., App], engine: sa.Engine) -> datetime:
    """Store the cursors of `hourly` and of a schedule that is no longer declared, both two hours behind."""
    app = app_factory()

    @app.job(name="hourly", max_attempts=3, timeout=5, schedule="0 * * * *")
    def hourly() -> None: ...

    @app.job(name="gone", max_attempts=3, timeout=5, schedule="5 * * * *")
    def gone() -> None: ...

    db = app.databases["default"]
    last = datetime.now(UTC).replace(minute=0, second=0, microsecond=0) - timedelta(hours=2)
    register(db, app, last)
    return last


def test_list_shows_cron_expression_times_and_lag(cli: Cli, seen: datetime) -> None:
    # contract: T8
    told = cli("schedules", "list", "--json")
    assert told.code == 0
    by_name = {each["name"]: each for each in told.json}
    assert {name: each["state"] for name, each in by_name.items()} == {"fresh": "new", "gone": "gone", "hourly": "ok"}
    hourly = by_name["hourly"]
    assert hourly["expression"] == "0 * * * *"
    assert hourly["last"] is None
    assert hourly["next"] == f"{seen + timedelta(hours=1):%Y-%m-%dT%H:%M:%SZ}"
    assert 3_600 <= hourly["lag"] < 7_300
    assert by_name["gone"]["expression"] == "5 * * * *"
    table = cli("schedules", "news:app")
    assert table.code != 0  # the argument is read as a subcommand
    table = cli("schedules")
    assert table.out == cli("schedules", "list").out
    assert table.out.split()[:6] == ["name", "state", "expression", "last", "last_state", "next"]
    assert "30 4 * * 1-5 in Europe/Berlin" in table.out
    assert " min" in next(line for line in table.out.splitlines() if line.startswith("hourly"))


def test_a_gone_schedule_may_only_lack_an_import(cli: Cli, seen: datetime) -> None:
    # contract: T7
    assert "doesn't import" in cli("schedules", "list").err
    assert "doesn't import" not in cli("schedules", "list", "--search", "hourly").err
    assert "hasn't imported" in cli("schedules", "show", "gone").out


@pytest.mark.sql
def test_accept_and_forget_say_what_they_did(cli: Cli, seen: datetime, engine: sa.Engine) -> None:
    # contract: T7, O6
    assert cli("schedules", "accept", "hourly").out == "hourly: nothing has changed\n"
    with engine.begin() as connection:
        connection.execute(schema.schedule.update().values(timing_hash="f" * 64))
    assert {each["name"]: each["state"] for each in cli("schedules", "list", "--json").json}["hourly"] == "changed"
    assert cli("schedules", "accept", "hourly", "--by", "ann", "--json").json == {"name": "hourly", "accepted": True}
    assert cli("schedules", "forget", "gone").out == "gone: forgotten\n"
    assert "is still declared" in cli("schedules", "forget", "hourly").sentence
    assert "no schedule 'gone'" in cli("schedules", "forget", "gone").sentence
    assert "no schedule 'nothing'" in cli("schedules", "accept", "nothing").sentence
    assert "when the first worker starts" in cli("schedules", "accept", "fresh").sentence
    with engine.connect() as connection:
        rows = connection.execute(sa.select(schema.audit).order_by(schema.audit.c.id)).all()
    assert [(row.action, row.actor) for row in rows] == [("accept", "ann"), ("forget", None)]


def test_run_pause_and_resume_say_what_they_did(cli: Cli, seen: datetime) -> None:
    # contract: T9
    id = cli("schedules", "run", "hourly", "--json").json["id"]
    said = cli("schedules", "run", "hourly", "--by", "ann").out
    assert int(said.removeprefix("hourly: job ").removesuffix(" is due now\n")) > id
    assert cli("schedules", "pause", "hourly").out == "hourly: paused\n"
    assert cli("schedules", "pause", "hourly").out == "hourly: was already paused\n"
    assert {each["name"]: each["state"] for each in cli("schedules", "list", "--json").json}["hourly"] == "paused"
    assert cli("schedules", "resume", "hourly", "--json").json == {"name": "hourly", "paused": False, "changed": True}
    assert cli("schedules", "resume", "hourly").out == "hourly: wasn't paused\n"


def test_a_skipped_run_names_the_job_in_the_way(cli: Cli, folder: Path, seen: datetime) -> None:
    # contract: T9
    (folder / "news.py").write_text(PROGRAM.replace('"0 * * * *"', '"0 * * * *", overlap="skip"'))
    first = cli("schedules", "run", "hourly", "--json").json
    assert first["created"]
    assert cli("schedules", "run", "hourly", "--json").json == first | {"created": False}
    skipped = cli("schedules", "run", "hourly")
    assert (skipped.code, skipped.out) == (0, f"hourly: no extra run, because job {first['id']} is pending\n")


def test_explain_prints_a_description_and_dates(cli: Cli) -> None:
    # contract: T8
    told = cli("schedules", "explain", "0 9 1 * 1", "--from", "2027-03-01T09:00", "--count", "3")
    assert told.out.splitlines() == [
        "at 09:00 on day 1 of the month and also on Monday (one of the two is enough) (UTC)",
        "Mon 2027-03-08 09:00:00Z",
        "Mon 2027-03-15 09:00:00Z",
        "Mon 2027-03-22 09:00:00Z",
    ]
    document = cli("schedules", "explain", "0 0 29 2 *", "--from", "2027-01-01", "--count", "1", "--json").json
    assert document == {
        "expression": "0 0 29 2 *",
        "timezone": "UTC",
        "words": "at 00:00 on day 29 of the month in February (UTC)",
        "next": ["2028-02-29T00:00:00Z"],
    }
    zoned = cli("schedules", "explain", "0 9 * * *", "--from", "2027-03-01T10:30+02:00", "-n", "1", "--json").json
    assert zoned["next"] == ["2027-03-01T09:00:00Z"]
    berlin = ("schedules", "explain", "30 2 * * *", "--timezone", "Europe/Berlin", "--from", "2027-03-28", "-n", "2")
    assert cli(*berlin).out.splitlines() == [
        "at 02:30 (Europe/Berlin)",
        "Sun 2027-03-28 03:00 CEST  2027-03-28 01:00:00Z",
        "Mon 2027-03-29 02:30 CEST  2027-03-29 00:30:00Z",
    ]
    assert cli(*berlin, "--json").json["next"] == ["2027-03-28T01:00:00Z", "2027-03-29T00:30:00Z"]
    assert (
        "Did you mean Europe/Berlin" in cli("schedules", "explain", "0 9 * * *", "--timezone", "Europe/Berln").sentence
    )
    assert "outside 0..7" in cli("schedules", "explain", "0 9 * * 8").sentence
    assert "--from 'soon'" in cli("schedules", "explain", "0 9 * * *", "--from", "soon").sentence


@pytest.mark.sql
def test_put_show_and_delete(cli: Cli, seen: datetime) -> None:
    # contract: T8 T10
    put = ("schedules", "put", "digest:1", "digest")
    for wrong in ("{}", '{"user": "x"}', "[", '{"user": 1, "langauge": "de"}'):
        refusal = cli(*put, "10s", "--arguments", wrong).sentence
        assert "--arguments" in refusal
        assert "purge" not in refusal  # the advice for a stored payload
    assert cli(*put, "@daily", "--arguments", '{"user": 1}').out == "digest:1: created\n"
    assert cli(*put, "90s", "--arguments", '{"user": 4750}').out == "digest:1: replaced\n"
    id = cli("schedules", "run", "digest:1", "--json").json["id"]
    [listed] = cli("schedules", "list", "--search", "DIG", "--json").json
    assert (listed["expression"], listed["last_state"], listed["recent_ids"]) == ("every 90 seconds", "pending", [id])
    assert "arguments" not in listed
    assert "--after digest:1" in cli("schedules", "list", "--limit", "1").err
    assert "4750" not in cli("schedules", "show", "digest:1").out
    assert "4750" in cli("schedules", "show", "digest:1", "--payload").out
    assert cli("schedules", "delete", "digest:1").out == "digest:1: deleted\n"
    assert "no schedule" in cli("schedules", "delete", "digest:1").sentence
    assert "declared in code" in cli("schedules", "delete", "gone").sentence
    explained = cli("schedules", "explain", "90s", "--from", "2027-03-01", "-n", "1")
    assert explained.out == "every 90 seconds\nMon 2027-03-01 00:01:30Z\n"


@pytest.mark.databases("sqlite", reason="T14: the options are parsed without the database")
def test_put_with_a_start_an_end_and_an_alias(cli: Cli, seen: datetime) -> None:
    # contract: T14 T15
    assert cli("schedules", "put", "old", "hourly", "1h").out == "old: created\n"
    put = ("schedules", "put", "new", "hourly", "@daily", "--timezone", "Asia/Tokyo", "--alias", "old")
    assert cli(*put, "--start-at", "2100-01-02", "--end-at", "2100-02-01T12:00Z").out == "new: replaced\n"
    assert "start_at     2100-01-01 15:00:00Z\nend_at       2100-02-01 12:00:00Z" in cli("schedules", "show", "new").out
    assert "--end-at 'soon' isn't a time" in cli(*put, "--end-at", "soon").sentence
    cli(*put, "--end-at", "2020-01-01")
    assert cli("schedules", "show", "new", "--json").json["state"] == "ended"


def test_check_reports_an_invalid_cron_expression(cli: Cli, folder: Path) -> None:
    # contract: J6, T1
    (folder / "news.py").write_text(PROGRAM.replace("30 4 * * 1-5", "30 4 * * 1-8"))
    told = cli("check")
    assert told.code == 1
    assert "news.py:" in told.out
    assert "declaration" in told.out
    assert "day of week is '1-8'" in told.out


def test_a_deploy_accepts_changed_schedules_in_its_own_step(cli: Cli, seen: datetime, folder: Path) -> None:
    # contract: T7, S1
    (folder / "news.py").write_text(PROGRAM.replace("0 * * * *", "*/5 * * * *"))
    assert cli("migrate").err.startswith("warning: job 'hourly' (")
    found = cli("migrate", "--check")
    assert found.code == 1
    assert "job 'hourly' (" in found.out
    assert "rowlock migrate --accept-schedules" in cli("run", "--no-wait").err
    assert "accepted schedules: hourly\n" in cli("migrate", "--accept-schedules").out
    assert cli("migrate", "--check").code == 0
    assert cli("migrate", "--accept-schedules", "--json").json["accepted_schedules"] == []
