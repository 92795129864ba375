"""`rowlock limits`: list, set, reset."""

from dataclasses import asdict
from typing import Annotated

import typer

from rowlock.cli import output
from rowlock.cli.error_exit import exit_on_error
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.cli.schemas import AllSchemas, app_and_scope, confirm_all, print_change, print_schema_table
lazy from rowlock.admin.schemas.scope import format_names
lazy from rowlock.admin.schemas.sums import sum_limits
lazy from rowlock.store.admin.limits import LimitInfo, declared_in_words

Name = Annotated[str, typer.Argument(metavar="NAME", description="The limit's name.")]
Concurrency = Annotated[int | None, typer.Option("--concurrency", ge=0, description="How many jobs can run at once.")]
Rate = Annotated[int | None, typer.Option("--rate", ge=0, description="How many jobs can start per window.")]


@exit_on_error
def list_(app: Application = None, database: DatabaseOption = None, json: Json = False) -> None:
    """Show each limit with its concurrency, its rate, and the number of running jobs.

    A limit that an operator has changed also shows its declared values, to which `rowlock limits reset` returns.

    Each schema has its own limits. Schemas with the same values share a row.

    \b
    Examples:
      rowlock limits list newsroom.main:app
      rowlock limits list --json
    """
    with app_and_scope(app, database) as (loaded_app, scope):
        limits = sum_limits(scope.each(lambda name: loaded_app.limits.list(database=name)))
        if json:
            output.document(
                [
                    asdict(each)
                    | {"every": each.every and each.every.total_seconds()}
                    | ({"schemas": names} if scope.has_several else {})
                    for each, names in limits
                ]
            )
            return
        rows = [(format_names(names, 2), _limit_row(each)) for each, names in limits]
        print_schema_table(scope, ("name", "concurrency", "rate", "every", "set by", "running"), rows)
        if not rows:
            output.line("A limit appears here once a worker that declares it has started.")


@exit_on_error
def set_(
    name: Name,
    app: Application = None,
    concurrency: Concurrency = None,
    rate: Rate = None,
    by: By = None,
    database: DatabaseOption = None,
    all_schemas: AllSchemas = False,
    json: Json = False,
) -> None:
    """Change a limit for all workers. This survives deploys, until `rowlock limits reset`. 0 lets no job start.

    \b
    Examples:
      rowlock limits set partner newsroom.main:app --concurrency 3
      rowlock limits set mail --rate 30 --by ann
    """
    with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
        confirm_all(scope, f"Change limit {name!r}", all_schemas=all_schemas)
        schemas = scope.each_that_has(
            lambda schema: loaded_app.limits.set(
                name, concurrency=concurrency, rate=rate, by=by, detached=True, database=schema
            )
        )
        message = f"limit {name!r} was changed, and keeps the new values until you reset it"
        print_change(scope, schemas, message, {"limit": name, "changed": True}, json=json)


@exit_on_error
def reset(
    name: Name,
    app: Application = None,
    by: By = None,
    database: DatabaseOption = None,
    all_schemas: AllSchemas = False,
    json: Json = False,
) -> None:
    """Remove a limit's override, so that its declared values apply again.

    \b
    Example:
      rowlock limits reset partner newsroom.main:app
    """
    with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
        confirm_all(scope, f"Reset limit {name!r}", all_schemas=all_schemas)
        schemas = scope.each_that_has(
            lambda schema: loaded_app.limits.reset(name, by=by, detached=True, database=schema)
        )
        message = f"limit {name!r} is back to its declared values"
        print_change(scope, schemas, message, {"limit": name, "changed": True}, json=json)


def _limit_row(limit: LimitInfo) -> tuple[str, ...]:
    return (
        limit.name,
        "" if limit.concurrency is None else str(limit.concurrency),
        "" if limit.rate is None else str(limit.rate),
        "" if limit.every is None else f"{limit.every.total_seconds():g} s",
        f"an operator (declared: {declared_in_words(limit)})" if limit.is_set else "the program",
        str(limit.running),
    )
