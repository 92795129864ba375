"""The commands for the dead rows of queue tables: `rowlock queues dead`, `replay` and `purge`."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict
from shlex import quote
from typing import Annotated

import typer

from rowlock.cli import output
from rowlock.cli.confirmation import progress_reporter, require_terminal
from rowlock.cli.error_exit import exit_on_error
from rowlock.cli.jobs import After, Limit
from rowlock.cli.lookup import load_app
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.model.helpers.validation import MAX_ID, pluralize
lazy from rowlock.admin.dead_rows import PARTICIPLES, RowChange
lazy from rowlock.store.admin.audit import Action
lazy from rowlock.store.admin.dead_rows import RowsResult, id_text

Name = Annotated[str, typer.Argument(metavar="QUEUE", description="The subscription's name, as in `queues list`.")]
Payload = Annotated[bool, typer.Option("--payload", description="Show the whole payloads. They may contain secrets.")]
Ids = Annotated[
    list[str] | None, typer.Option("--id", metavar="ID", description="Only the row with this id. Can be repeated.")
]
Error = Annotated[
    str | None, typer.Option("--error", metavar="TEXT", description="Only rows whose error contains this.")
]
MaxOption = Annotated[
    int | None, typer.Option("--limit", ge=1, le=MAX_ID, description="Change at most this many rows.")
]
DryRun = Annotated[
    bool, typer.Option("--dry-run", description="Change nothing, and say how many rows would be changed.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", description="Don't ask before the rows are changed.")]


@exit_on_error
def dead(
    name: Name,
    app: Application = None,
    limit: Limit = 50,
    after: After = None,
    error: Error = None,
    payload: Payload = False,
    database: DatabaseOption = None,
    json: Json = False,
) -> None:
    """List the dead rows of a queue table, by id and in pages. With the role error=, it says why they died.

    \b
    Examples:
      rowlock queues dead letter newsroom.main:app
      rowlock queues dead print_order/poster --payload --json
    """
    with closing(load_app(app)) as loaded_app:
        page = loaded_app.queues.dead_rows(
            name, limit=limit, after=after, error=error, payloads=payload, database=database
        )
    cursor = None if page.next is None else id_text(page.next)
    if json:
        items = [asdict(row) | {"id": id_text(row.id)} for row in page.items]
        about = {"total": page.total, "table": page.table, "warning": page.warning}
        output.document({"items": items, "next": cursor, **about})
        return
    if page and page.warning:
        output.note(page.warning)
    columns = {"id": [id_text(row.id) for row in page.items]}
    columns["last due"] = [output.instant(row.run_at) for row in page.items]
    if any(row.error for row in page.items):
        columns["error"] = [row.error or "" for row in page.items]
    if payload:
        columns["payload"] = [row.payload or "" for row in page.items]
    output.table(list(columns), list(zip(*columns.values(), strict=True)))
    if cursor is not None:
        how_many = "more" if page.total is None else f"{page.total:,} in all"
        output.note(f"There are {how_many}. To continue, add --after {quote(cursor)}")


def _build_command(verb: str, help: str) -> Callable[..., None]:
    """Create the command for `verb`."""

    @exit_on_error
    def change(
        name: Name,
        app: Application = None,
        ids: Ids = None,
        error: Error = None,
        limit: MaxOption = None,
        by: By = None,
        database: DatabaseOption = None,
        dry_run: DryRun = False,
        yes: Yes = False,
        json: Json = False,
    ) -> None:
        with closing(load_app(app)) as loaded_app:
            rows = RowChange(loaded_app, Action(verb), name, database, error, by)
            progress = progress_reporter(f"rows {PARTICIPLES[rows.action]}", None) if yes and not dry_run else None
            result = rows.run(ids or None, limit=limit, dry_run=dry_run or not yes, progress=progress)
            if result and dry_run:
                output.note(result.effect)
            elif result and not yes:
                result = _confirm_and_apply(rows, result)
        _print_result(rows, result, dry_run=dry_run, json=json)
        if ids and result.skipped_ids:
            raise typer.Exit(1)

    change.__doc__ = help
    return change


replay = _build_command(
    "replay",
    """Run the dead rows of a queue table again: they wait with all their attempts, and are due now.

    Rows come back from the dead-letter table or group, or get the status for waiting. A row stays dead if its id or a
    unique value is taken by now, or while a handler runs it. The command asks first, unless --yes is given.

    \b
    Examples:
      rowlock queues replay letter newsroom.main:app --dry-run
      rowlock queues replay letter --id 7 --id 9 --yes
      rowlock queues replay letter --error ConnectionError
    """,
)
purge = _build_command(
    "purge",
    """Delete the dead rows of a queue table from your table, or from its dead-letter table.

    Foreign keys act as in a retention sweep: a row stays if a key forbids its deletion, or if a cascade would reach a
    table with a rule of its own. The command names the tables and asks first, unless --yes is given.

    \b
    Examples:
      rowlock queues purge letter newsroom.main:app --dry-run
      rowlock queues purge letter --id 7 --yes --json
    """,
)


def _confirm_and_apply(change: RowChange, plan: RowsResult) -> RowsResult:
    rows = pluralize(plan.count, "dead row")
    participle = PARTICIPLES[change.action]
    require_terminal(f"{rows} would be {participle}")
    output.note(plan.effect)
    output.confirm(f"{change.action.capitalize()} {rows}?")
    return change.apply(plan, progress_reporter(f"rows {participle}", plan.count))


def _print_result(change: RowChange, result: RowsResult, *, dry_run: bool, json: bool) -> None:
    names = ("count", "conflicts", "held", "referenced", "not_dead", "repeated")
    counts = {name: getattr(result, name) for name in names}
    sentences = [change.summary(result, dry_run=dry_run)]
    if skipped_ids := [id_text(each) for each in result.skipped_ids]:
        sentences.append(f"Not {PARTICIPLES[change.action]}: {', '.join(skipped_ids)}.")
    output.answer(" ".join(sentences), counts | {"skipped_ids": skipped_ids, "dry_run": dry_run}, json=json)
