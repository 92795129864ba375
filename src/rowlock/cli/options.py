"""The arguments and options that several commands share."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Annotated, Any

import typer

Application = Annotated[
    str | None,
    typer.Argument(
        metavar="APP",
        show_default=False,
        help="The application, module:name. The default is $ROWLOCK_APP, or \\[tool.rowlock] app in pyproject.toml.",
    ),
]
DatabaseOption = Annotated[
    str | None,
    typer.Option(
        "--database",
        "--schema",
        "-d",
        metavar="NAME",
        show_default=False,
        help="Only this database or listed schema, if there are several.",
    ),
]
By = Annotated[str | None, typer.Option(metavar="NAME", help="Your name, for the audit.", show_default=False)]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON document, for programs.")]


def unwrapped(command: Callable[..., Any]) -> str:
    """Return a command's docstring as help. Each paragraph becomes one line, which the terminal wraps."""
    paragraphs = inspect.getdoc(command).split("\n\n")  # pyright: ignore[reportOptionalMemberAccess]  # each has one
    return "\n\n".join(each if each.startswith("\b") else " ".join(each.split()) for each in paragraphs)
