"""`rowlock schedules`: list, run, pause, resume, accept, forget, explain."""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated
from zoneinfo import ZoneInfo

import typer

from rowlock.cli import output
from rowlock.cli.failing import CommandError, sentences
from rowlock.cli.lookup import application
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.model.durations import about

if TYPE_CHECKING:
    from rowlock.features.schedules.operations import ScheduleInfo

MAX_COUNT = 1_000
Name = Annotated[str, typer.Argument(metavar="NAME", help="The job's name.")]
Expression = Annotated[str, typer.Argument(metavar="EXPR", help='Five cron fields, quoted: "0 9 * * 1-5".')]
From = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="TIME",
        show_default=False,
        help="Begin after this time, for example 2027-03-01 or 2027-03-01T09:00.",
    ),
]
Zone = Annotated[str, typer.Option("--timezone", metavar="NAME", help="The time zone, for example Europe/Berlin.")]
CountOption = Annotated[int, typer.Option("--count", "-n", min=1, max=MAX_COUNT, help="How many runs to show.")]


def bare(context: typer.Context) -> None:
    """Run `rowlock schedules list` if no command is given."""
    if context.invoked_subcommand is None:
        list_()


@sentences
def list_(app: Application = None, json: Json = False) -> None:
    """Show each schedule: its cron expression, its last and next run, and how late that is.

    The state is one of: ok. New: no worker has seen it yet. Changed: its cron expression has changed, and no worker
    starts before you accept it. Paused: it enqueues no jobs until you resume it. Gone: this application has no such
    schedule any more.

    \b
    Examples:
      rowlock schedules list newsroom.main:app
      rowlock schedules list --json
    """
    with closing(application(app)) as program:
        found = program.schedules.list()
    if json:
        output.document([asdict(each) | {"lag": each.lag.total_seconds()} for each in found])
        return
    several = len({each.database for each in found}) > 1
    columns = ["name", *(["database"] if several else []), "state", "cron", "last", "next", "lag"]
    rows = [[_cell(each, column) for column in columns] for each in found]
    output.table(columns, rows)


@sentences
def run(name: Name, app: Application = None, by: By = None, json: Json = False) -> None:
    """Enqueue one extra run of a scheduled job now. The schedule is unaffected.

    \b
    Examples:
      rowlock schedules run report.daily newsroom.main:app
    """
    with closing(application(app)) as program:
        id = program.schedules.run(name, by=by)
    output.answer(f"{name}: job {id} is due now", {"name": name, "id": id}, json=json)


@sentences
def pause(name: Name, app: Application = None, by: By = None, json: Json = False) -> None:
    """Stop a schedule for all workers, until it is resumed. Jobs already enqueued still run.

    \b
    Examples:
      rowlock schedules pause report.daily newsroom.main:app --by ann
    """
    with closing(application(app)) as program:
        changed = program.schedules.pause(name, by=by)
    said = "paused" if changed else "was paused already"
    output.answer(f"{name}: {said}", {"name": name, "paused": True, "changed": changed}, json=json)


@sentences
def resume(name: Name, app: Application = None, by: By = None, json: Json = False) -> None:
    """Resume a paused schedule. Runs that fell into the pause are skipped.

    \b
    Examples:
      rowlock schedules resume report.daily newsroom.main:app
    """
    with closing(application(app)) as program:
        changed = program.schedules.resume(name, by=by)
    said = "resumed" if changed else "wasn't paused"
    output.answer(f"{name}: {said}", {"name": name, "paused": False, "changed": changed}, json=json)


@sentences
def accept(name: Name, app: Application = None, by: By = None, json: Json = False) -> None:
    """Accept a schedule's changed cron expression. It applies from now on, and missed runs are skipped.

    Workers don't start before that.

    \b
    Examples:
      rowlock schedules accept report.daily newsroom.main:app --by ann
    """
    with closing(application(app)) as program:
        accepted = program.schedules.accept(name, by=by)
    said = "accepted" if accepted else "nothing has changed"
    output.answer(f"{name}: {said}", {"name": name, "accepted": accepted}, json=json)


@sentences
def forget(
    name: Name, app: Application = None, by: By = None, database: DatabaseOption = None, json: Json = False
) -> None:
    """Forget a schedule that the application no longer has.

    If it comes back, it starts over in the minute in which a worker sees it.

    \b
    Examples:
      rowlock schedules forget report.weekly newsroom.main:app
    """
    with closing(application(app)) as program:
        program.schedules.forget(name, by=by, database=database)
    output.answer(f"{name}: forgotten", {"name": name, "forgotten": True}, json=json)


@sentences
def explain(
    expr: Expression, start: From = None, timezone: Zone = "UTC", count: CountOption = 5, json: Json = False
) -> None:
    """Explain a cron expression in words, and show its next runs. Needs no application and no database.

    \b
    Examples:
      rowlock schedules explain "0 9 * * 1-5"
      rowlock schedules explain "30 2 * * *" --timezone Europe/Berlin
      rowlock schedules explain "0 0 29 2 *" --from 2027-01-01 --count 3 --json
    """
    from rowlock.features.schedules.cron import Cron

    cron = Cron(expr, timezone=timezone)
    words, minutes = cron.describe(), cron.next(_moment(start, timezone), count)
    if json:
        output.document({"cron": expr, "timezone": timezone, "words": words, "next": minutes})
        return
    output.line(words)
    for minute in minutes:
        there = (
            f"{minute:%a}" if timezone == "UTC" else f"{minute.astimezone(ZoneInfo(timezone)):%a %Y-%m-%d %H:%M %Z} "
        )
        output.line(f"{there} {output.instant(minute)}")


def _moment(given: str | None, timezone: str) -> datetime:
    if given is None:
        return datetime.now(UTC)
    try:
        moment = datetime.fromisoformat(given)
    except ValueError:
        raise CommandError(f"--from {given!r} isn't a time; write it as in 2027-03-01 or 2027-03-01T09:00") from None
    return moment.replace(tzinfo=ZoneInfo(timezone)) if moment.tzinfo is None else moment.astimezone(UTC)


def _cell(info: ScheduleInfo, column: str) -> str:
    value: object = getattr(info, column)
    if column == "cron" and info.timezone != "UTC":
        value = f"{value} in {info.timezone}"
    if isinstance(value, timedelta):
        return about(value) if value else ""
    return output.instant(value) if isinstance(value, datetime) else "" if value is None else str(value)
