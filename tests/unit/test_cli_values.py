"""No command drops a value of its command line. The tests walk the command tree, so they cover new options."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rowlock.cli.root import command
from support.cli import Result, commands


def walk(node: Any = command, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, node
    for name, child in getattr(node, "commands", {}).items():
        yield from walk(child, (*path, name))


def options() -> list[tuple[tuple[str, ...], Any]]:
    """Return each option that takes a value, with the path of its command."""
    params = [(path, each) for path, node in walk() for each in node.params]
    return [(path, each) for path, each in params if each.param_type_name == "option" and not each.is_flag]


def error_of(*words: str) -> str:
    """Parse a command line without running it, and return its error."""
    path, node = max((each for each in walk() if words[: len(each[0])] == each[0]), key=lambda each: len(each[0]))
    try:
        node.make_context("rowlock", list(words[len(path) :]))
    except Exception as error:
        return str(error)
    return ""


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Iterator[Callable[..., Result]]:
    with commands(capsys, tmp_path) as run:
        yield run


def test_an_option_can_be_repeated_only_if_its_help_says_so() -> None:  # contract: O2
    assert len(options()) > 200
    for path, option in options():
        error = error_of(*path, option.opts[-1], "1", f"{option.opts[0]}=2")
        assert ("was given 2 times" in error) != ("Can be repeated" in option.help), (path, option.name, error)
    assert "was given 2 times" in error_of("run", "--wait", "--no-wait")


def test_an_empty_value_is_refused() -> None:  # contract: O2
    for path, option in options():
        for words in (option.opts[-1], ""), (f"{option.opts[0]}=",):
            assert "is empty" in error_of(*path, *words), (path, words)
    for path, node in walk():
        for number, _ in enumerate(each for each in node.params if each.param_type_name == "argument"):
            assert "is empty" in error_of(*path, *["1"] * number, ""), (path, number)
    assert "is empty" in error_of("run", "--queue", "mail", "--queue", "")


def test_an_option_is_not_the_value_of_another() -> None:  # contract: O2
    for path, option in options():
        assert "has no value" in error_of(*path, option.opts[-1], "--help"), (path, option.name)
    assert "has no value" in error_of("jobs", "purge", "--state", "dead", "--by", "--job=a")


@pytest.mark.parametrize(
    "line",
    [
        "run -q mail --queue billing --schema a --schema b",
        "jobs purge --search=--force --force",
        "jobs purge --search --not-an-option --key -1 --yes -y",
        "jobs enqueue mail --arguments - --json",
        "jobs signal -- 42 amount -1",
        "schedules put a b 10s --alias c --alias d",
    ],
)
def test_a_correct_line_is_accepted(line: str) -> None:  # contract: O2
    assert error_of(*line.split()) == ""


def test_a_dropped_value_is_a_usage_error(cli: Callable[..., Result]) -> None:  # contract: O2
    result = cli("jobs", "purge", "--job", "a", "--job", "b")
    assert (result.code, result.out) == (2, "")
    assert "was given 2 times" in result.err
