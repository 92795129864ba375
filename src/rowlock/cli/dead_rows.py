"""The commands for the dead rows of queue tables: `rowlock queues dead`, `replay` and `purge`."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from shlex import quote
from typing import Annotated, Any

import typer

from rowlock.cli import output
from rowlock.cli.confirmation import progress_reporter, require_terminal
from rowlock.cli.error_exit import exit_on_error
from rowlock.cli.jobs import After, Limit
from rowlock.cli.lookup import load_app
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.model.helpers.validation import MAX_ID, pluralize
lazy from rowlock.store.admin.dead_rows import RowsResult, id_text, skip_notices, sum_row_results

Name = Annotated[
    str,
    typer.Argument(metavar="QUEUE", description="The subscription's name, as in `queues list`.", show_default=False),
]
Payload = Annotated[bool, typer.Option("--payload", description="Show the payloads, too. They may contain secrets.")]
Ids = Annotated[
    list[str] | None,
    typer.Option("--id", metavar="ID", description="Only the row with this id. Can be repeated.", show_default=False),
]
MaxOption = Annotated[
    int | None,
    typer.Option("--limit", ge=1, le=MAX_ID, description="Change at most this many rows.", show_default=False),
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
    payload: Payload = False,
    database: DatabaseOption = None,
    json: Json = False,
) -> None:
    """List the dead rows of a queue table, by id and in pages. The workers' logs have their errors.

    \b
    Examples:
      rowlock queues dead letter newsroom.main:app
      rowlock queues dead print_order/poster --payload --json
    """
    with closing(load_app(app)) as loaded_app:
        page = loaded_app.queues.dead_rows(name, limit=limit, after=after, payloads=payload, database=database)
    cursor = None if page.next is None else id_text(page.next)
    if json:
        items = [{"id": id_text(row.id), "run_at": row.run_at, "payload": row.payload} for row in page.items]
        output.document({"items": items, "next": cursor, "table": page.table, "warning": page.warning})
        return
    if page and page.warning:
        output.note(page.warning)
    columns = ("id", "last due", "payload") if payload else ("id", "last due")
    rows = [(id_text(row.id), output.instant(row.run_at), row.payload or "") for row in page.items]
    output.table(columns, [row[: len(columns)] for row in rows])
    if cursor is not None:
        output.note(f"There are more. To continue, add --after {quote(cursor)}")


def _build_command(verb: str, participle: str, help: str) -> Callable[..., None]:
    """Create the command for `verb`. Its messages use `participle`, such as "replayed"."""

    @exit_on_error
    def change(
        name: Name,
        app: Application = None,
        ids: Ids = None,
        limit: MaxOption = None,
        by: By = None,
        database: DatabaseOption = None,
        dry_run: DryRun = False,
        yes: Yes = False,
        json: Json = False,
    ) -> None:
        selection: dict[str, Any] = {"ids": ids} if ids else {}
        with closing(load_app(app)) as loaded_app:
            run = partial(getattr(loaded_app.queues, verb), name, by=by, database=database)
            if dry_run:
                result = run(limit=limit, dry_run=True, **selection)
                if result:
                    output.note(result.effect)
            elif yes:
                result = run(limit=limit, progress=progress_reporter(f"rows {participle}", None), **selection)
            else:
                result = _confirm_and_change(run, run(limit=limit, dry_run=True, **selection), verb, participle)
        _print_result(result, participle, dry_run=dry_run, json=json)
        if ids and result.skipped_ids:
            raise typer.Exit(1)

    change.__doc__ = help
    return change


replay = _build_command(
    "replay",
    "replayed",
    """Run the dead rows of a queue table again: they wait with all their attempts, and are due now.

    Rows come back from the dead-letter table or group, or get the status for waiting. A row stays dead if its id or a
    unique value is taken by now, or while a handler runs it. The command asks first, unless --yes is given.

    \b
    Examples:
      rowlock queues replay letter newsroom.main:app --dry-run
      rowlock queues replay letter --id 7 --id 9 --yes
    """,
)
purge = _build_command(
    "purge",
    "purged",
    """Delete the dead rows of a queue table from your table, or from its dead-letter table.

    Foreign keys act as in a retention sweep: a row stays if a key forbids its deletion, or if a cascade would reach a
    table with a rule of its own. The command names the tables and asks first, unless --yes is given.

    \b
    Examples:
      rowlock queues purge letter newsroom.main:app --dry-run
      rowlock queues purge letter --id 7 --yes --json
    """,
)


def _confirm_and_change(run: Callable[..., RowsResult], plan: RowsResult, verb: str, participle: str) -> RowsResult:
    """Ask, and then change only the confirmed ids, because more rows may be dead by now."""
    if not plan:
        return plan
    rows = pluralize(plan.count, "dead row")
    require_terminal(f"{rows} would be {participle}")
    output.note(plan.effect)
    output.confirm(f"{verb.capitalize()} {rows}?")
    changed = run(ids=plan.ids, progress=progress_reporter(f"rows {participle}", plan.count))
    return sum_row_results([replace(plan, count=0, ids=()), changed])


def _print_result(result: RowsResult, participle: str, *, dry_run: bool, json: bool) -> None:
    summary = f"{pluralize(result.count, 'row')} {'would be ' if dry_run else ''}{participle}."
    names = ("count", "conflicts", "held", "referenced", "not_dead", "repeated")
    counts = {name: getattr(result, name) for name in names}
    sentences = [summary, *skip_notices(result)]
    if skipped_ids := [id_text(each) for each in result.skipped_ids]:
        sentences.append(f"Not {participle}: {', '.join(skipped_ids)}.")
    output.answer(" ".join(sentences), counts | {"skipped_ids": skipped_ids, "dry_run": dry_run}, json=json)
