"""`rowlock demo`."""

import signal
from pathlib import Path
from typing import Annotated

import typer

from rowlock.cli.error_exit import CommandError, exit_on_error
lazy from rowlock.demo import show, show_dashboard

Input = Annotated[
    list[Path] | None,
    typer.Option(
        "--input",
        metavar="PATH",
        description="A folder of Markdown, or one file. Can be repeated. By default, a few articles "
        "that come with Rowlock.",
    ),
]
Output = Annotated[
    Path | None,
    typer.Option(
        "--output",
        metavar="DIR",
        description="Where to keep the database and the pages. The default is a temporary directory.",
    ),
]
Web = Annotated[
    bool, typer.Option("--web", description="Serve a live dashboard instead, until Ctrl-C. Needs the web extra.")
]


@exit_on_error
def demo(input: Input = None, output: Output = None, web: Web = False) -> None:
    """Run a newsroom on one SQLite file, with two workers. One of them is killed in the middle of a job.

    Each article is written in one transaction with the job that publishes it. Jobs render articles to HTML when they
    are due, are tried again when a source fails, and go on when a worker dies. It takes about ten seconds. At the end
    it prints a summary, read from the tables. The exit code is 1 if anything in it is wrong.

    With --web, it runs a shop with a day of sample history and live orders, and prints the dashboard's address.

    \b
    Examples:
      rowlock demo
      rowlock demo --web
      rowlock demo --input docs --output demo-out
    """
    signal.signal(signal.SIGTERM, _exit_on_sigterm)
    if web and input:
        raise CommandError("--web and --input can't be combined. Leave out --input.")
    if web:
        show_dashboard(output)
        return
    raise typer.Exit(show(list(input or []), output))


def _exit_on_sigterm(_number: int, _frame: object) -> None:
    """Turn SIGTERM into an exception, so that the demo ends its workers and deletes its directory."""
    raise SystemExit(143)
