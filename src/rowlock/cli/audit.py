"""`rowlock audit`."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from typing import Annotated, Literal

import typer

from rowlock.cli import output
from rowlock.cli.failing import exit_on_error
from rowlock.cli.jobs import After, Limit
from rowlock.cli.lookup import application_for
from rowlock.cli.options import Application, DatabaseOption, Json

Actions = Literal[
    "replay",
    "purge",
    "cancel",
    "run_now",
    "rerun",
    "signal",
    "pause",
    "resume",
    "accept",
    "delete",
    "forget",
    "run",
    "limit",
    "view",
]
ActionOption = Annotated[Actions | None, typer.Option("--action", help="Only this action.", show_default=False)]
ByOption = Annotated[
    str | None, typer.Option("--by", metavar="NAME", help="Only by this person or program.", show_default=False)
]


@exit_on_error
def audit(
    app: Application = None,
    action: ActionOption = None,
    by: ByOption = None,
    limit: Limit = 50,
    after: After = None,
    database: DatabaseOption = None,
    json: Json = False,
) -> None:
    """List what operators did in the last 90 days, newest first: when, what, how many, and by whom if it was given.

    \b
    Examples:
      rowlock audit newsroom.main:app
      rowlock audit --action purge --by ann --json
    """
    with closing(application_for(app, database)) as loaded_app:
        page = loaded_app.audit.list(action=action, by=by, limit=limit, after=after, database=database)
    if json:
        output.document({"items": [asdict(entry) for entry in page.items], "next": page.next})
        return
    output.table(
        ("id", "at", "action", "of", "count", "by"),
        [
            (
                str(entry.id),
                output.instant(entry.at),
                entry.action,
                output.shortened(", ".join(f"{name}={value}" for name, value in entry.detail.items())),
                str(entry.count),
                entry.by or "",
            )
            for entry in page.items
        ],
    )
    if page.next is not None:
        output.note(f"there are more: --after {page.next}")
