"""`rowlock limits`: list, set, reset."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from typing import Annotated

import typer

from rowlock.cli import output
from rowlock.cli.failing import exit_on_error
from rowlock.cli.lookup import application_for
from rowlock.cli.options import Application, By, DatabaseOption, Json

Name = Annotated[str, typer.Argument(metavar="NAME", help="The limit's name.", show_default=False)]
Concurrency = Annotated[
    int | None, typer.Option("--concurrency", min=0, help="How many jobs can run at once.", show_default=False)
]
Rate = Annotated[
    int | None, typer.Option("--rate", min=0, help="How many jobs can start per window.", show_default=False)
]


def bare(context: typer.Context) -> None:
    """Run `rowlock limits list` if no command is given."""
    if context.invoked_subcommand is None:
        list_()


@exit_on_error
def list_(app: Application = None, database: DatabaseOption = None, json: Json = False) -> None:
    """Show each limit with its concurrency, its rate, and the number of running jobs.

    \b
    Examples:
      rowlock limits list newsroom.main:app
      rowlock limits list --json
    """
    with closing(application_for(app, database)) as loaded_app:
        found = loaded_app.limits.list(database=database)
    if json:
        output.document([asdict(each) | {"every": each.every and each.every.total_seconds()} for each in found])
        return
    rows = [
        (
            each.name,
            "" if each.concurrency is None else str(each.concurrency),
            "" if each.rate is None else str(each.rate),
            "" if each.every is None else f"{each.every.total_seconds():g} s",
            "an operator" if each.is_set else "the program",
            str(each.in_work),
        )
        for each in found
    ]
    output.table(("name", "concurrency", "rate", "every", "set by", "running"), rows)
    if not rows:
        typer.echo("A limit is listed when a worker has started that declares it.")


@exit_on_error
def set_(
    name: Name,
    app: Application = None,
    concurrency: Concurrency = None,
    rate: Rate = None,
    by: By = None,
    database: DatabaseOption = None,
    json: Json = False,
) -> None:
    """Change a limit for all workers. This survives deploys, until `rowlock limits reset`. 0 lets no job start.

    \b
    Examples:
      rowlock limits set partner newsroom.main:app --concurrency 3
      rowlock limits set mail --rate 30 --by ann
    """
    with closing(application_for(app, database)) as loaded_app:
        loaded_app.limits.set(name, concurrency=concurrency, rate=rate, by=by, database=database)
    output.answer(f"limit {name!r} is changed, until you reset it", {"limit": name, "changed": True}, json=json)


@exit_on_error
def reset(
    name: Name, app: Application = None, by: By = None, database: DatabaseOption = None, json: Json = False
) -> None:
    """Remove a limit's override, so that its declared values apply again.

    \b
    Example:
      rowlock limits reset partner newsroom.main:app
    """
    with closing(application_for(app, database)) as loaded_app:
        loaded_app.limits.reset(name, by=by, database=database)
    message = f"limit {name!r} is as the program has declared it"
    output.answer(message, {"limit": name, "changed": True}, json=json)
