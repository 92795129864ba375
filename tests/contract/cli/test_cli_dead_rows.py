"""`rowlock queues dead`, `replay` and `purge` (Q16)."""

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from support.cli import Result, commands
from support.dead_rows import Mail, audited
from support.live import Live

Cli = Callable[..., Result]
both_changes = pytest.mark.parametrize(("verb", "done"), [("replay", "replayed"), ("purge", "purged")])


@pytest.fixture
def mail(live: Live) -> Mail:
    return Mail(live, "lease", "table")


@pytest.fixture
def cli(
    live: Live, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cli]:
    monkeypatch.setitem(sys.modules, "post", SimpleNamespace(app=live.app))
    monkeypatch.setenv("ROWLOCK_APP", "post:app")
    with commands(capsys, tmp_path) as run:
        yield run


def test_the_list_has_pages_and_shows_payloads_only_on_request(cli: Cli, mail: Mail) -> None:  # contract: Q16
    first, second = mail.add_dead("secret \x1b[2J", "other")
    page = cli("queues", "dead", "mail", "--limit", "1")
    assert re.findall(r"\d{4}|secret", page.out) == [str(first)]
    assert f"There are 2 in all. To continue, add --after {first}" in page.err
    assert cli("queues", "dead", "mail", "--after", str(first), "--payload", "--json").json == {
        "items": [{"id": str(second), "run_at": None, "payload": "other", "error": None}],
        "next": None,
        "total": None,
        "table": "failed_mail",
        "warning": None,
    }
    shown = cli("queues", "dead", "mail", "--payload").out
    assert "secret" in shown
    assert "\x1b" not in shown


@pytest.mark.databases("sqlite", reason="Q17: only the messages differ")
def test_the_commands_show_errors_and_select_by_them(cli: Cli, live: Live) -> None:  # contract: Q17
    mail = Mail(live, "lease", "status", "error")
    long = "x" * 5_000 + "end"
    [kept] = mail.add_dead(long, error="timed_out")
    mail.add_dead("b", error="failed: OSError: \x1b[2J")
    listed = cli("queues", "dead", "mail", "--error", "oserror").out
    assert "failed: OSError: \\x1b[2J" in listed
    assert "timed_out" not in listed
    assert long in cli("queues", "dead", "mail", "--payload").out
    assert cli("queues", "purge", "mail", "--error", "", "--yes").code != 0
    other = cli("queues", "purge", "mail", "--error", "OSError", "--id", str(kept), "--yes")
    assert "Left out: 1 row that is gone or not dead with that error." in other.out
    assert cli("queues", "replay", "mail", "--error", "OSError", "--yes").out == "1 row replayed.\n"
    assert mail.dead() == [long]


@pytest.mark.sql
@both_changes
def test_a_change_has_a_preview_and_is_audited(cli: Cli, mail: Mail, live: Live, verb: str, done: str) -> None:
    # contract: Q16, O6
    _, second, _, _ = mail.add_dead(*"abcd")
    change = ("queues", verb, "mail")
    preview = cli(*change, "--dry-run")
    assert preview.out == f"4 rows would be {done}.\n"
    assert "'failed_mail'" in preview.err
    assert "Add --yes, or --dry-run" in cli(*change).sentence
    assert mail.dead() == list("abcd")

    chosen = cli(*change, "--id", str(second), "--id", "5", "--yes", "--by", "ann")
    assert chosen.out == f"1 row {done}. Left out: 1 row that is gone or no longer dead. Not {done}: 5.\n"
    assert chosen.code == 1
    assert cli(*change, "--limit", "2", "--yes", "--by", "bob", "--json").json == {
        "count": 2,
        "conflicts": 0,
        "held": 0,
        "referenced": {},
        "not_dead": 0,
        "repeated": 0,
        "skipped_ids": [],
        "dry_run": False,
    }
    assert (mail.dead(), mail.bodies()) == (["d"], list("abc") if verb == "replay" else [])
    assert [each[:3] for each in audited(live)] == [(verb, 1, "ann"), (verb, 2, "bob")]


@pytest.mark.databases("sqlite", reason="Q16: only the messages differ")
def test_the_exit_code_says_whether_every_given_id_was_changed(cli: Cli, mail: Mail) -> None:  # contract: Q16
    kept, first, second, _ = mail.add_dead(*"abcd")
    mail.child("invoice", None, kept)
    purge = ("queues", "purge", "mail", "--yes", "--json")
    refused = cli(*purge, "--id", str(kept), "--id", str(first))
    assert (refused.code, json.loads(refused.out)["skipped_ids"]) == (1, [str(kept)])
    assert cli(*purge, "--id", str(second)).code == 0
    assert cli(*purge).code == 0
    assert mail.dead() == ["a"]


@both_changes
def test_a_confirmation_covers_only_the_rows_that_it_counted(
    cli: Cli, mail: Mail, monkeypatch: pytest.MonkeyPatch, verb: str, done: str
) -> None:  # contract: Q16
    kept, _ = mail.add_dead("kept", "counted")
    mail.child("invoice", None, kept)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("typer.confirm", lambda *_, **__: mail.add_dead("died since"))
    result = cli("queues", verb, "mail")
    assert result.out == f"1 row {done}. Left out: 1 row that table 'invoice' still refers to.\n"
    assert mail.dead() == ["kept", "died since"]


@pytest.mark.databases("sqlite", reason="Q16: only the messages differ")
def test_wrong_input_gets_a_sentence_and_changes_nothing(cli: Cli, mail: Mail) -> None:  # contract: Q16
    mail.add_dead("a")
    assert "did you mean mail?" in cli("queues", "purge", "mails", "--yes").sentence
    assert cli("queues", "purge", "mail", "--id", "", "--yes").code == 2
    assert "can't be an id of table 'failed_mail'" in cli("queues", "purge", "mail", "--id", "7001,2", "-y").sentence
    for verb in ("replay", "purge"):
        assert f"`rowlock queues {verb}`" in cli("jobs", verb, "--queue", "mail", "--yes").sentence
    assert "`rowlock queues dead`" in cli("jobs", "list", "--queue", "mail").err
    assert mail.dead() == ["a"]


@pytest.mark.databases("sqlite", reason="Q16: only the messages differ")
def test_the_status_names_the_command_that_lists_the_rows(cli: Cli, mail: Mail) -> None:  # contract: Q16
    [id_] = mail.add_dead("a")
    [hint] = re.findall(r"\$ rowlock (queues .*)", cli("status").out)
    assert str(id_) in cli(*shlex.split(hint)).out


@pytest.mark.databases("sqlite", reason="Q16: only the messages differ")
def test_the_list_and_the_preview_warn_of_rows_of_another_subscription(cli: Cli, live: Live) -> None:  # contract: Q16
    mail = Mail(live, "lease", "group")

    @mail.subscribe(group="failed")
    def post() -> None: ...

    [id_] = mail.add_dead("a")
    warning = "also wait for 'mail/failed'"
    assert warning in cli("queues", "dead", "mail/new").err
    assert warning in cli("queues", "dead", "mail/new", "--json").json["warning"]
    assert warning in cli("queues", "purge", "mail/new", "--yes").sentence
    assert warning in cli("queues", "purge", "mail/new", "--id", str(id_), "--dry-run").err
    assert mail.dead() == ["a"]
