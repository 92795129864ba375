"""The commands that change jobs, such as `rowlock jobs replay`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from rowlock.cli import output
from rowlock.cli.failing import CommandError, exit_on_error
from rowlock.cli.jobs import (
    MAX_BIGINT,
    Batch,
    Error,
    ErrorCategory,
    Key,
    Lock,
    Name,
    OlderThan,
    Queue,
    Search,
    Since,
    StateOption,
    Worker,
    age,
    note_unknown,
)
from rowlock.cli.lookup import application_for
from rowlock.cli.options import Application, By, DatabaseOption, Json
from rowlock.model.validation import counted

if TYPE_CHECKING:
    from rowlock.admin.filters import JobFilter
    from rowlock.store.admin.bulk import BulkResult

PROGRESS_STEP = 2_000
"""The number of changed jobs between two progress lines."""

One = Annotated[str | None, typer.Argument(metavar="ID", help="Only this job.", show_default=False)]
MaxOption = Annotated[
    int | None,
    typer.Option(
        "--limit", min=1, max=MAX_BIGINT, help="Change at most this many jobs, oldest first.", show_default=False
    ),
]
Runnable = Annotated[bool, typer.Option("--runnable", help="Only blocked jobs that this program can now run.")]
Restart = Annotated[
    bool, typer.Option("--restart", help="Delete saved steps and signals, so that all steps run again.")
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Change nothing, and say how many jobs would be changed.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Don't ask before several jobs are changed.")]


def _command(verb: str, done: str, help: str) -> Callable[..., None]:
    """Create the command for `verb`. Only replay has --runnable and --restart.

    `done` is the verb's participle, for messages.
    """

    @exit_on_error
    def change(
        record: One = None,
        app: Application = None,
        state: StateOption = None,
        job: Name = None,
        queue: Queue = None,
        category: ErrorCategory = None,
        error: Error = None,
        key: Key = None,
        older_than: OlderThan = None,
        since: Since = None,
        lock: Lock = None,
        worker: Worker = None,
        batch: Batch = None,
        search: Search = None,
        runnable: Runnable = False,
        restart: Restart = False,
        limit: MaxOption = None,
        by: By = None,
        database: DatabaseOption = None,
        dry_run: DryRun = False,
        yes: Yes = False,
        json: Json = False,
    ) -> None:
        id, app = named(record, app)
        filter: JobFilter = {
            "state": state,
            "job": job,
            "queue": queue,
            "category": category,
            "error": error,
            "key": key,
            "older_than": age(older_than),
            "since": age(since, "--since"),
            "lock": lock,
            "worker": worker,
            "batch": batch,
            "search": search,
        }
        filtered = any(value is not None for value in filter.values())
        if id is not None and (filtered or limit is not None):
            raise CommandError("an ID and filters are given; give one or the other")
        if id is None and not filtered and not runnable:
            raise CommandError("neither an ID nor a filter is given; give one, for example --job NAME")

        with closing(application_for(app, database)) as loaded_app:
            method: Callable[..., Any] = getattr(loaded_app.jobs, verb)
            if runnable or restart:
                method = partial(method, runnable=runnable, restart=restart)
            run = partial(method, id, limit=limit, by=by, database=database, **filter)
            if id is None and not yes and not dry_run:
                result = run(dry_run=True)
                if result.count:
                    _confirm(verb, done, result.count)
                    # Change only the confirmed ids, because more jobs may match the filter by now.
                    changed = run(ids=result.ids, progress=_progress(done, result.count))
                    result = replace(changed, conflicts=changed.conflicts + result.conflicts)
            else:
                result = run(dry_run=dry_run, progress=None if dry_run else _progress(done, None))
            if id is None and not result.count:
                note_unknown(loaded_app, job)
        if id is not None and verb == "cancel":
            _print_one(id, result, dry_run=dry_run, json=json)
        else:
            _print_result(result, done, dry_run=dry_run, json=json)

    if verb != "replay":  # Typer reads the options from the signature
        signature = inspect.signature(change, eval_str=True)
        parameters = [each for each in signature.parameters.values() if each.name not in {"runnable", "restart"}]
        vars(change)["__signature__"] = signature.replace(parameters=parameters)
    change.__doc__ = help
    return change


replay = _command(
    "replay",
    "replayed",
    """Run dead, blocked and cancelled jobs again: they become pending, with all their attempts, and due now.

    Give an ID, or at least one filter. Every given filter must match. If another job that is pending or running has
    the same key by now, the job stays as it is and counts as a conflict. Before it changes several jobs, the
    command asks, unless --yes is given.

    Cancelled jobs are selected only by ID, or with --state cancelled. They keep a time that is still in the future.

    A job with steps goes on after the saved ones, unless --restart is given.

    After a deploy, --runnable selects the jobs that were blocked as unknown_job, schema_mismatch or invalid_policy, and
    that this program can now run. They keep their attempt counts and expiry. It needs no other filter.

    \b
    Examples:
      rowlock jobs replay 42 newsroom.main:app
      rowlock jobs replay --runnable --yes
      rowlock jobs replay --state dead --job news.publish --dry-run
      rowlock jobs replay --category timed_out --older-than 1d --yes --json
    """,
)
purge = _command(
    "purge",
    "purged",
    """Delete dead and blocked jobs.

    Give an ID, or at least one filter. Every given filter must match. Before it deletes several jobs, the command
    asks, unless --yes is given. It reports its progress on stderr.

    \b
    Examples:
      rowlock jobs purge 42 newsroom.main:app
      rowlock jobs purge --state dead --older-than 90d --dry-run
      rowlock jobs purge --job news.publish --category rejected --yes --json
    """,
)
cancel = _command(
    "cancel",
    "cancelled",
    """Cancel pending and running jobs.

    Give an ID, or at least one filter. Every given filter must match. A pending job is cancelled at once. For a
    running one, its worker is asked to stop the handler, and sees this within a poll. The job is then cancelled and
    never tried again, unless the handler has completed its work. Before it cancels several jobs, the command asks,
    unless --yes is given.

    \b
    Examples:
      rowlock jobs cancel 42 newsroom.main:app
      rowlock jobs cancel --job news.publish --state pending --dry-run
      rowlock jobs cancel --queue billing --older-than 2d --yes --json
    """,
)
run_now = _command(
    "run_now",
    "made due",
    """Make scheduled and retrying jobs due now. They keep their attempt counts.

    Give an ID, or at least one filter. Locks, limits and paused queues still apply. Before it changes several jobs,
    the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs run-now 42 newsroom.main:app
      rowlock jobs run-now --job news.publish --error httpx.ConnectError --yes
    """,
)
rerun = _command(
    "rerun",
    "run again",
    """Run succeeded jobs again, as new jobs with the same arguments. The new jobs belong to no batch.

    Give an ID, or at least one filter. If a job that is pending or running has the same key, no new job is created,
    which counts as a conflict. Before it reruns several jobs, the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs rerun 42 newsroom.main:app
      rowlock jobs rerun --job news.publish --key article:7 --yes --json
    """,
)


def named(first: str | None, second: str | None) -> tuple[int | None, str | None]:
    """Return the ID and the application of `[ID] [APP]`, where either may be missing. Raises CommandError."""
    if first is None or (second is None and not first.isdecimal()):
        return None, first
    number = int(first[:20]) if first.isdecimal() else 0
    if not 1 <= number <= MAX_BIGINT:
        raise CommandError(
            f"{first!r} is neither a job's ID, which is a whole number from 1, nor an application such as "
            f"newsroom.main:app; write [ID] [APP]"
        )
    return number, second


def _confirm(verb: str, done: str, count: int) -> None:
    if not sys.stdin.isatty():
        raise CommandError(
            f"{counted(count, 'job')} would be {done}, and there is no terminal to ask on; give --yes, or --dry-run"
        )
    jobs = counted(count, "job")
    typer.confirm(f"Run {jobs} now?" if verb == "run_now" else f"{verb.capitalize()} {jobs}?", abort=True, err=True)


def _progress(done: str, total: int | None) -> Callable[[int], None]:
    """Return a callback that reports a large change's progress on stderr."""
    reported = 0

    def report(count: int) -> None:
        nonlocal reported
        if count - reported >= PROGRESS_STEP:
            reported = count
            output.note(f"{count:,}{'' if total is None else f' of {total:,}'} jobs {done} so far")

    return report


def _print_result(result: BulkResult, done: str, *, dry_run: bool, json: bool) -> None:
    more = ", or asked to stop if running" if done == "cancelled" else ""
    if result.conflicts:
        more = f"; {result.conflicts} stay as they are, because other jobs that are pending or running have their keys"
    if result.unknown:
        more += (
            f"; this program doesn't know the name or signature of {result.unknown} of them, so they wait for one that "
            f"does"
        )
    if len(result.new_ids) == 1:
        more = f" as job {result.new_ids[0]}{more}"
    new_ids = {"new_ids": result.new_ids} if result.new_ids else {}
    unknown = {"unknown": result.unknown} if result.unknown else {}
    output.answer(
        f"{counted(result.count, 'job')} {'would be ' if dry_run else ''}{done}{more}",
        {"count": result.count, "conflicts": result.conflicts, **unknown, **new_ids, "dry_run": dry_run},
        json=json,
    )


def _print_one(id: int, state: str, *, dry_run: bool, json: bool) -> None:
    now = "would be" if dry_run else "is"
    message = f"is running; its worker {now} asked to stop it" if state == "running" else f"{now} {state}"
    output.answer(f"job {id} {message}", {"id": id, "state": state, "dry_run": dry_run}, json=json)
