"""The advice under a command's list of causes can be followed (O2)."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rowlock import App
from support.cli import Result, commands
from support.jobtable import JobTable

Cli = Callable[..., Result]
pytestmark = pytest.mark.databases("sqlite", reason="O2: only the printed text differs")


@pytest.fixture
def cli(
    app_factory: Callable[..., App], capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Cli]:
    app = app_factory()
    monkeypatch.setattr("rowlock.cli.schemas.load_app", lambda *_: app)
    monkeypatch.setattr(app, "close", lambda: None)
    with commands(capsys, tmp_path) as run:
        yield run
    monkeypatch.undo()


def test_a_shell_reads_the_option_of_a_message_with_unprintable_characters(table: JobTable, cli: Cli) -> None:
    # contract: O2
    messages = ["a\tb", "montant\xa0: 5", "it's\t\\t $HOME é\u200b1"]
    ids = [table.dead(len(messages) - index, error_summary=each) for index, each in enumerate(messages)]
    purge = ("jobs", "purge", "--state", "dead", "--dry-run")
    for line, expected in zip(cli(*purge).err.splitlines()[1:], ids, strict=True):
        _, quoted = line.split(maxsplit=1)
        option = subprocess.run(["bash", "-c", f"printf %s {quoted}"], capture_output=True, check=True).stdout.decode()
        assert cli(*purge, option, "--json").json["count"] == len(expected)


@pytest.mark.parametrize("flags", [("--dry-run",), ()], ids=["dry_run", "question"])
def test_a_command_with_ids_lists_the_causes_without_options(
    table: JobTable, cli: Cli, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...]
) -> None:  # contract: O2
    ids = table.dead(error_summary="card declined") + table.dead(error_summary="timeout")
    monkeypatch.setattr("rowlock.cli.bulk.require_terminal", lambda _: None)
    monkeypatch.setattr("rowlock.cli.output.confirm", lambda _: None)
    heading, *lines = cli("jobs", "purge", *map(str, ids), *flags).err.splitlines()
    assert heading == "Their last errors differ (failed):"
    assert sorted(each.strip() for each in lines) == ["1  card declined", "1  timeout"]
