"""The commands that change jobs, such as `rowlock jobs replay`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from rowlock.cli import output
from rowlock.cli.error_exit import CommandError, exit_on_error
from rowlock.cli.jobs import note_unknown
from rowlock.cli.lookup import NEEDS_SCHEMA
from rowlock.cli.options import Application, By, DatabaseOption, Json, with_filters
from rowlock.cli.schemas import CHOOSE, AllSchemas, app_and_scope
from rowlock.model.helpers.introspection import evaluate_signature
from rowlock.model.helpers.validation import MAX_ID, PRIORITY_MAX, parsed_job_id, pluralize

if TYPE_CHECKING:
    from rowlock.admin.schemas.scope import Scope
    from rowlock.store.admin.bulk import BulkResult

PROGRESS_STEP = 2_000
"""The number of changed jobs between two progress lines."""

One = Annotated[str | None, typer.Argument(metavar="ID", help="Only this job.", show_default=False)]
MaxOption = Annotated[
    int | None,
    typer.Option("--limit", min=1, max=MAX_ID, help="Change at most this many jobs, oldest first.", show_default=False),
]
Runnable = Annotated[bool, typer.Option("--runnable", help="Only blocked jobs that this program can now run.")]
Restart = Annotated[
    bool, typer.Option("--restart", help="Delete saved steps, signals and values, so that all steps run again.")
]
_FORCE = (
    "For replay, also retry the failed step that `jobs explain` names. For cancel, interrupt a step. For cancel, purge "
    "and --restart, drop a saga's compensations."
)
Force = Annotated[bool, typer.Option("--force", help=_FORCE)]
To = Annotated[int, typer.Option("--to", min=0, max=PRIORITY_MAX, help="The new priority. Smaller runs first.")]
_OWN_OPTIONS = {
    "runnable": {"replay"},
    "restart": {"replay"},
    "force": {"replay", "purge", "cancel"},
    "to": {"prioritize"},
}
"""The options that only some verbs have."""
DryRun = Annotated[bool, typer.Option("--dry-run", help="Change nothing, and say how many jobs would be changed.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Don't ask before several jobs are changed.")]


def _command(verb: str, done: str, help: str) -> Callable[..., None]:
    """Create the command for `verb`. `done` is its participle, for messages."""

    @exit_on_error
    @with_filters
    def change(
        record: One = None,
        app: Application = None,
        to: To = ...,  # pyright: ignore[reportArgumentType]  # for Typer, this default means required
        runnable: Runnable = False,
        restart: Restart = False,
        force: Force = False,
        limit: MaxOption = None,
        by: By = None,
        database: DatabaseOption = None,
        all_schemas: AllSchemas = False,
        dry_run: DryRun = False,
        yes: Yes = False,
        json: Json = False,
        **filter: Any,
    ) -> None:
        id, app = named(record, app)
        _check_selection(id, filter, limit, runnable=runnable)
        with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
            _check_scope(scope, id, yes=yes, all_schemas=all_schemas, dry_run=dry_run)
            method: Callable[..., Any] = getattr(loaded_app.jobs, verb)
            if runnable or restart:  # only `replay` takes these
                method = partial(method, runnable=runnable, restart=restart)
            if verb == "prioritize":
                method = partial(method, to=to)
            by_filter = id is None
            selection = filter if by_filter else {"id": id}
            run = partial(method, by=by, detached=True, force=force, **selection)

            if not by_filter and verb == "cancel":  # this returns the job's new state, and no counts
                _note_successors(scope, dict.fromkeys(scope.databases, (id,)))
                _print_one(id, run(dry_run=dry_run, database=database), dry_run=dry_run, json=json)
                return

            can_drop_compensations = restart or verb in {"purge", "cancel"}
            if by_filter and can_drop_compensations and not force:
                _note_protected(scope, partial(run, dry_run=True))
            if dry_run:
                results = _in_each(scope, partial(run, dry_run=True), limit, done=None)
            elif by_filter and not yes:
                results = _after_asking(scope, run, limit, verb, done)
            else:
                results = _in_each(scope, partial(run, dry_run=False), limit, done)
            if by_filter and not any(each.count for each in results.values()):  # the job's name may be misspelt
                note_unknown(loaded_app, filter.get("job"))
            _print_result(scope, results, done, dry_run=dry_run, json=json)

    signature = evaluate_signature(change)  # Typer reads the options from it
    parameters = [each for each in signature.parameters.values() if verb in _OWN_OPTIONS.get(each.name, {verb})]
    vars(change)["__signature__"] = signature.replace(parameters=parameters)
    change.__doc__ = help
    return change


replay = _command(
    "replay",
    "replayed",
    """Run dead, blocked and cancelled jobs again: they become pending, with all their attempts, and due now.

    Pass an ID, or at least one filter. Every given filter must match. If another job holds the same key by now, the job
    stays as it is and counts as a conflict. Before it changes several jobs, the command asks, unless --yes is given.

    Cancelled jobs are selected only by ID, or with --state cancelled. They keep a time that is still in the future.

    A job with steps goes on after the saved ones, or with its compensations once they have begun. If other steps have
    followed a failed one, only --force retries it. They may have replaced or undone its work, so read `jobs explain`
    first. --force retries only the failures that it names, and those that a plain replay retries.

    --restart repeats every step. An unfinished saga also needs --force for that, which drops its compensations.

    After a deploy, --runnable selects the jobs that were blocked as unknown_job, schema_mismatch or invalid_policy, and
    that this program can now run. They keep their attempt counts and expiry. It needs no other filter.

    \b
    Examples:
      rowlock jobs replay 42 newsroom.main:app
      rowlock jobs replay --runnable --yes
      rowlock jobs replay --error-class httpx.ConnectError --all-schemas --yes
      rowlock jobs replay --state dead --job news.publish --dry-run
      rowlock jobs replay --category timed_out --older-than 1d --yes --json
    """,
)
purge = _command(
    "purge",
    "purged",
    """Delete dead and blocked jobs.

    Pass an ID, or at least one filter. Every given filter must match. Before it deletes several jobs, the command
    asks, unless --yes is given. It reports its progress on stderr.

    Unfinished sagas, and their compensations' own jobs, stay unless --force is given. It drops their compensations.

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

    Pass an ID, or at least one filter. Every given filter must match. A pending job is cancelled at once. For a
    running one, its worker is asked to stop the handler, and sees this within a poll. The job is then cancelled and
    never tried again, unless the handler has completed its work. Before it cancels several jobs, the command asks,
    unless --yes is given.

    A job with compensations runs them first, unless --force is given. It can also be cancelled while it is dead or
    blocked, by its ID or --key, or with that --state. Past its point of no return, only --force cancels it.
    A job with steps stops at its next step, unless --force interrupts it.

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

    Pass an ID, or at least one filter. Locks, limits and paused queues still apply. Before it changes several jobs,
    the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs run-now 42 newsroom.main:app
      rowlock jobs run-now --job news.publish --error-class httpx.ConnectError --yes
    """,
)
prioritize = _command(
    "prioritize",
    "prioritized",
    """Set the priority of pending jobs, to move urgent ones forward or a flood back. A job's default is 100.

    Pass an ID, or at least one filter. Due times, locks and limits still apply, and ordered jobs keep their order.
    A filter skips the jobs that have this priority already, are debounced or are compensating. Before it changes
    several jobs, the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs prioritize 42 newsroom.main:app --to 0
      rowlock jobs prioritize --job news.publish --to 200 --yes
    """,
)
rerun = _command(
    "rerun",
    "run again",
    """Run succeeded jobs again, as new jobs with the same arguments. The new jobs belong to no batch.

    Pass an ID, or at least one filter. If a pending or running job, or an unfinished saga, has the same key, no new job
    is created, which counts as a conflict. Before it reruns several jobs, the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs rerun 42 newsroom.main:app
      rowlock jobs rerun --job news.publish --key article:7 --yes --json
    """,
)


def named(first: str | None, second: str | None) -> tuple[int | None, str | None]:
    """Return the ID and the application of `[ID] [APP]`, where either may be missing. Raises CommandError."""
    if first == "":  # an unset variable of the shell
        raise CommandError("The first argument is empty. Pass a job ID, or leave it out.")
    number = None if first is None else parsed_job_id(first)
    if first is None or (second is None and number is None and not first.isdecimal()):
        return None, first
    if not number:
        raise CommandError(
            f"{first!r} is neither a job ID nor an application. Pass a number such as 42, or a name such as "
            "newsroom.main:app."
        )
    return number, second


def _check_selection(id: int | None, filter: Mapping[str, Any], limit: int | None, *, runnable: bool) -> None:
    """Check that the jobs are selected either by an ID or by filters. Raises CommandError."""
    if id is not None and (filter or limit is not None):
        raise CommandError("Pass either an ID or filters, not both.")
    if id is None and not filter and not runnable:
        raise CommandError("Pass an ID or a filter, for example --job NAME.")


def _check_scope(scope: Scope, id: int | None, *, yes: bool, all_schemas: bool, dry_run: bool) -> None:
    """Check that a change doesn't reach several schemas by accident. Raises CommandError."""
    if not scope.has_several:
        return
    if id is not None:  # an id means nothing without its schema
        raise CommandError(NEEDS_SCHEMA)
    if yes and not (all_schemas or dry_run):  # no question would show which schemas are changed
        raise CommandError(f"There are {len(scope.databases):,} schemas. With --yes, {CHOOSE}.")


def _in_each(
    scope: Scope, run: Callable[..., BulkResult], limit: int | None, done: str | None
) -> dict[str, BulkResult]:
    """Run a change in each schema, until `limit` jobs are changed in all. Report its progress if `done` is given."""
    left = limit

    def change(name: str) -> BulkResult | None:
        nonlocal left
        if left == 0:
            return None
        result = run(limit=left, database=name, progress=done and _progress(done, None))
        left = left and left - result.count
        return result

    return {name: result for name, result in scope.each(change).items() if result is not None}


def _after_asking(
    scope: Scope, run: Callable[..., BulkResult], limit: int | None, verb: str, done: str
) -> dict[str, BulkResult]:
    """Count the jobs and ask. Then change only the confirmed ids, because more jobs may match the filter by now."""
    planned = _in_each(scope, partial(run, dry_run=True), limit, None)
    counts = {name: each.count for name, each in planned.items() if each.count}
    if verb == "cancel":
        _note_successors(scope, {name: each.ids for name, each in planned.items()})
    if counts:
        _confirm(scope, verb, done, counts)

    def change(name: str) -> BulkResult:
        changed = run(ids=planned[name].ids, database=name, progress=_progress(done, counts[name]))
        plan = planned[name]
        return replace(changed, conflicts=changed.conflicts + plan.conflicts, refused=changed.refused + plan.refused)

    return {name: each for name, each in planned.items() if not each.count} | scope.each(change, counts)


def _note_successors(scope: Scope, ids: Mapping[str, Collection[int]]) -> None:
    from rowlock.features.debounce.successors import cancel_notice

    if notice := cancel_notice({scope.databases[name]: own for name, own in ids.items()}):
        output.note(notice)


def _note_protected(scope: Scope, dry_run: Callable[..., BulkResult]) -> None:
    from rowlock.features.steps.outstanding_compensations import protected

    def skipped(name: str) -> int:
        ids = scope.databases[name].run(protected)
        forced, plain = (dry_run(ids=ids, database=name, force=force) for force in (True, False))
        return forced.count + forced.conflicts - plain.count - plain.conflicts - plain.refused

    if (count := sum(scope.each(skipped).values())) > 0:
        output.note(f"Skipping {pluralize(count, 'job')}, to keep the work of unfinished sagas. --force drops that.")


def _confirm(scope: Scope, verb: str, done: str, counts: Mapping[str, int]) -> None:
    jobs = pluralize(sum(counts.values()), "job")
    if scope.has_several:
        jobs += f" in {pluralize(len(counts), 'schema')}"
    if not sys.stdin.isatty():
        raise CommandError(
            f"{jobs} would be {done}, but there is no terminal to confirm that. Add --yes, or --dry-run."
        )
    if scope.has_several:
        output.note(_by_schema(counts))
    output.confirm(f"Run {jobs} now?" if verb == "run_now" else f"{verb.capitalize()} {jobs}?")


def _by_schema(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} in {name}" for name, count in counts.items())


def _progress(done: str, total: int | None) -> Callable[[int], None]:
    """Return a callback that reports a large change's progress on stderr."""
    reported = 0

    def report(count: int) -> None:
        nonlocal reported
        if count - reported >= PROGRESS_STEP:
            reported = count
            output.note(f"{count:,}{'' if total is None else f' of {total:,}'} jobs {done} so far")

    return report


def _print_result(scope: Scope, results: Mapping[str, BulkResult], done: str, *, dry_run: bool, json: bool) -> None:
    from rowlock.admin.schemas.sums import sum_results

    result = sum_results(results)
    counts = {name: each.count for name, each in results.items() if each.count}
    if scope.has_several:
        result = replace(result, new_ids=())  # an id means nothing without its schema
    more = ", or asked to stop if running" if done == "cancelled" else ""
    if result.conflicts:
        more = f". Skipped {result.conflicts}, because another active job has the same key"
    if result.refused:
        why = "past the point of no return, with an abandoned handler, or locked by another transaction"
        more += f". Skipped {pluralize(result.refused, 'saga')} {why}"
    if result.unknown:
        more += f". This program doesn't know the name or signature of {result.unknown} of them. Deploy one that does"
    if len(result.new_ids) == 1:
        more = f" as job {result.new_ids[0]}{more}"
    if scope.has_several and counts:
        more += f" ({_by_schema(counts)})"
    schemas = {"schemas": counts} if scope.has_several else {}
    new_ids = {"new_ids": result.new_ids} if result.new_ids else {}
    rare = {name: count for name, count in (("unknown", result.unknown), ("refused", result.refused)) if count}
    output.answer(
        f"{pluralize(result.count, 'job')} {'would be ' if dry_run else ''}{done}{more}",
        {"count": result.count, "conflicts": result.conflicts, **rare, **new_ids, **schemas, "dry_run": dry_run},
        json=json,
    )


def _print_one(id: int, state: str, *, dry_run: bool, json: bool) -> None:
    now = "would be" if dry_run else "is"
    message = f"is running, and its worker {now} asked to stop it" if state == "running" else f"{now} {state}"
    if state == "pending":
        message = f"{now} compensating. `jobs explain` says how far it is, and whether it needs a person"
    elif state == "dead":
        message = "is dead, and its compensations have begun already. `jobs explain` says how far they are"
    output.answer(f"job {id} {message}", {"id": id, "state": state, "dry_run": dry_run}, json=json)
