"""The commands that change jobs, such as `rowlock jobs replay`."""

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Annotated, Any

import typer

from rowlock.cli import output
from rowlock.cli.causes import note_causes
from rowlock.cli.confirmation import progress_reporter, require_terminal
from rowlock.cli.error_exit import CommandError, exit_on_error
from rowlock.cli.job_ids import change_each, parse_ids_and_app, unless_ended_since
from rowlock.cli.jobs import warn_if_unknown_job
from rowlock.cli.lookup import NEEDS_SCHEMA
from rowlock.cli.options import Application, By, DatabaseOption, Json, with_filters
from rowlock.cli.schemas import CHOOSE, AllSchemas, app_and_scope
from rowlock.model.admin.job_filter import AGES, filter_in_words
from rowlock.model.helpers.introspection import evaluate_signature
from rowlock.model.helpers.validation import MAX_ID, PRIORITY_MAX, pluralize
lazy from rowlock.admin.filters import checked_filter
lazy from rowlock.admin.schemas.scope import Scope
lazy from rowlock.admin.schemas.sums import sum_results
lazy from rowlock.features.debounce.successors import cancel_notice
lazy from rowlock.features.steps.outstanding_compensations import protected_jobs
lazy from rowlock.store.admin import half_done
lazy from rowlock.store.admin.bulk import BulkResult
lazy from rowlock.store.admin.causes import causes_to_list
lazy from rowlock.store.admin.records import Filter, JobRecord
lazy from rowlock.store.sql_context import database_now

_IDS_HELP = "Only these jobs. If one is refused, the command says why, changes the others, and exits with 1."
Ids = Annotated[list[str] | None, typer.Argument(metavar="ID", description=_IDS_HELP, show_default=False)]
MaxOption = Annotated[
    int | None,
    typer.Option(
        "--limit", ge=1, le=MAX_ID, description="Change at most this many jobs, oldest first.", show_default=False
    ),
]
Runnable = Annotated[bool, typer.Option("--runnable", description="Only blocked jobs that this program can now run.")]
Restart = Annotated[
    bool, typer.Option("--restart", description="Delete saved steps, signals and values, so that all steps run again.")
]
_FORCE_HELP = (
    "For replay, also retry the failed step that `jobs explain` names, or overrule the check that has stopped a "
    "workflow. For cancel, interrupt a step. For cancel, purge and --restart, drop a saga's compensations."
)
Force = Annotated[bool, typer.Option("--force", description=_FORCE_HELP)]
To = Annotated[int, typer.Option("--to", ge=0, le=PRIORITY_MAX, description="The new priority. Smaller runs first.")]
_VERBS_BY_OPTION = {
    "runnable": {"replay"},
    "restart": {"replay"},
    "force": {"replay", "purge", "cancel"},
    "to": {"prioritize"},
}
"""The options that only some verbs have."""
DryRun = Annotated[
    bool, typer.Option("--dry-run", description="Change nothing. Count the jobs, and list their errors.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", description="Don't ask for confirmation.")]


def _build_command(verb: str, participle: str, help: str) -> Callable[..., None]:
    """Create the command for `verb`. Its messages use `participle`, such as "replayed"."""

    @exit_on_error
    @with_filters
    def change(
        words: Ids = None,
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
        ids, app = parse_ids_and_app(words, app)
        _check_selection(ids, filter, limit, runnable=runnable)
        with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
            _check_scope(scope, ids, yes=yes, all_schemas=all_schemas, dry_run=dry_run)
            method: Callable[..., Any] = partial(getattr(loaded_app.jobs, verb), by=by, detached=True, force=force)
            if runnable or restart:  # only `replay` takes these
                method = partial(method, runnable=runnable, restart=restart)
            if verb == "prioritize":
                method = partial(method, to=to)
            if ids and verb == "cancel":
                _note_successors(scope, dict.fromkeys(scope.databases, ids), checked_filter(loaded_app, **filter))
            if len(ids) > 1:
                _change_several(scope, method, ids, verb, participle, dry_run=dry_run, yes=yes, json=json)
                return
            is_by_filter = not ids
            run = partial(method, **filter) if is_by_filter else partial(method, ids[0])

            if not is_by_filter and verb == "cancel":  # this returns the job's new state, and no counts
                read = partial(loaded_app.jobs.get, ids[0], database=database)
                _print_cancel_result(ids[0], run(dry_run=dry_run, database=database), read, dry_run=dry_run, json=json)
                return

            _note_ages(filter, yes=yes, dry_run=dry_run)
            can_drop_compensations = restart or verb in {"purge", "cancel"}
            if is_by_filter and can_drop_compensations and not force:
                _note_protected(scope, partial(run, dry_run=True))
            if dry_run:
                results = _change_each_schema(scope, partial(run, dry_run=True), limit, participle=None)
            elif is_by_filter and not yes:
                results = _confirm_and_change(scope, run, checked_filter(loaded_app, **filter), limit, verb, participle)
            else:
                _confirm_half_done(partial(run, dry_run=True, database=database), verb, yes=yes)
                results = _change_each_schema(scope, partial(run, dry_run=False), limit, participle)
            if is_by_filter and not any(each.count for each in results.values()):  # the job's name may be misspelt
                warn_if_unknown_job(loaded_app, filter.get("job"))
            _print_result(scope, results, participle, dry_run=dry_run, json=json, by_ids=not is_by_filter)

    signature = evaluate_signature(change)  # Typer reads the options from it
    parameters = [each for each in signature.parameters.values() if verb in _VERBS_BY_OPTION.get(each.name, {verb})]
    vars(change)["__signature__"] = signature.replace(parameters=parameters)
    change.__doc__ = help
    return change


replay = _build_command(
    "replay",
    "replayed",
    """Run dead, blocked and cancelled jobs again: they become pending, with all their attempts, and due now.

    Pass IDs, or at least one filter. Each filter takes one value, and all must match. If another job holds the same
    key by now, the job stays as it is and counts as a conflict. Before it changes several jobs, or one that may
    be half done, the command asks, unless --yes is given.

    Cancelled jobs are selected only by ID, or with --state cancelled. They keep a time that is still in the future.

    A job with steps goes on after the saved ones, or with its compensations once they have begun. If other steps have
    followed a failed one, only --force retries it. They may have replaced or undone its work, so read `jobs explain`
    first. --force retries only the failures that it names, and those that a plain replay retries.

    --restart repeats every step. An unfinished saga also needs --force for that, which drops its compensations.

    After a deploy, --runnable selects the jobs that were blocked as unknown_job, schema_mismatch or invalid_policy, and
    that this program can now run. They keep their attempt counts and expiry. It needs no other filter.

    \b
    Examples:
      rowlock jobs replay 42 43 newsroom.main:app
      rowlock jobs replay --runnable --yes
      rowlock jobs replay --error-class httpx.ConnectError --all-schemas --yes
      rowlock jobs replay --state dead --job news.publish --dry-run
      rowlock jobs replay --category timed_out --older-than 1d --yes --json
    """,
)
purge = _build_command(
    "purge",
    "purged",
    """Delete dead and blocked jobs.

    Pass IDs, or at least one filter. Each filter takes one value, and all must match. Before it deletes several
    jobs, the command asks, unless --yes is given. It reports its progress on stderr.

    Unfinished sagas, and their compensations' own jobs, stay unless --force is given. It drops their compensations.

    \b
    Examples:
      rowlock jobs purge 42 43 newsroom.main:app
      rowlock jobs purge --state dead --older-than 90d --dry-run
      rowlock jobs purge --job news.publish --category rejected --yes --json
    """,
)
cancel = _build_command(
    "cancel",
    "cancelled",
    """Cancel pending and running jobs.

    Pass IDs, or at least one filter. Each filter takes one value, and all must match. A pending job is cancelled at
    once. For a running one, its worker is asked to stop the handler, and sees this within a poll. The job is then
    cancelled and never tried again, unless the handler has completed its work. Before it cancels several jobs, the
    command asks, unless --yes is given.

    A job with compensations runs them first, unless --force is given. It can also be cancelled while it is dead or
    blocked, by its ID or --key, or with that --state. Past its point of no return, only --force cancels it.
    A job with steps stops at its next step, unless --force interrupts it.

    With --key, and no other filter than --job, this also drops that key's debounced calls that aren't jobs yet.

    \b
    Examples:
      rowlock jobs cancel 42 43 newsroom.main:app
      rowlock jobs cancel --job news.publish --state pending --dry-run
      rowlock jobs cancel --queue billing --older-than 2d --yes --json
    """,
)
run_now = _build_command(
    "run_now",
    "made due",
    """Make scheduled and retrying jobs due now. They keep their attempt counts.

    Pass IDs, or at least one filter. Locks, limits and paused queues still apply. Before it changes several jobs,
    the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs run-now 42 newsroom.main:app
      rowlock jobs run-now --job news.publish --error-class httpx.ConnectError --yes
    """,
)
prioritize = _build_command(
    "prioritize",
    "prioritized",
    """Set the priority of pending jobs, to move urgent ones forward or a flood back. A job's default is 100.

    Pass IDs, or at least one filter. Due times, locks and limits still apply, and ordered jobs keep their order.
    A filter skips the jobs that have this priority already, are debounced or are compensating. Before it changes
    several jobs, the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs prioritize 42 newsroom.main:app --to 0
      rowlock jobs prioritize --job news.publish --to 32767 --yes
    """,
)
rerun = _build_command(
    "rerun",
    "run again",
    """Run succeeded jobs again, as new jobs with the same arguments. The new jobs belong to no batch.

    Pass IDs, or at least one filter. If a pending or running job, or an unfinished saga, has the same key, no new job
    is created, which counts as a conflict. Before it reruns several jobs, the command asks, unless --yes is given.

    \b
    Examples:
      rowlock jobs rerun 42 newsroom.main:app
      rowlock jobs rerun --job news.publish --key article:7 --yes --json
    """,
)


def _check_selection(ids: Sequence[int], filter: Mapping[str, Any], limit: int | None, *, runnable: bool) -> None:
    """Check that the jobs are selected either by IDs or by filters. Raises CommandError."""
    if ids and (filter or limit is not None):
        raise CommandError("Pass either an ID or filters, not both.")
    if not ids and not filter and not runnable:
        raise CommandError("Pass an ID or a filter, for example --job NAME.")


def _check_scope(scope: Scope, ids: Sequence[int], *, yes: bool, all_schemas: bool, dry_run: bool) -> None:
    """Check that a change doesn't reach several schemas by accident. Raises CommandError."""
    if not scope.has_several:
        return
    if ids:  # an id means nothing without its schema
        raise CommandError(NEEDS_SCHEMA)
    if yes and not (all_schemas or dry_run):  # --yes skips the question that names the schemas
        raise CommandError(f"There are {len(scope.databases):,} schemas. With --yes, {CHOOSE}.")


def _change_several(
    scope: Scope,
    method: Callable[..., Any],
    ids: Sequence[int],
    verb: str,
    participle: str,
    *,
    dry_run: bool,
    yes: bool,
    json: bool,
) -> None:
    """Change several jobs of one schema by their ids, and print the result. Exit with 1 if any is refused."""
    [(name, db)] = scope.databases.items()
    run = partial(method, database=name)
    if yes and not dry_run:
        result = change_each(run, ids)
    else:
        previewed_at = db.run(database_now)
        result = change_each(partial(run, dry_run=True), ids)
        allowed = result.ids
        if allowed and verb in {"replay", "rerun"}:  # only one dry run for all finds those that share a key
            result = run(ids=allowed, dry_run=True)
        if allowed and not dry_run:
            _confirm(scope, verb, participle, {name: result}, by_ids=True)
            result = change_each(unless_ended_since(db, previewed_at, run), allowed)
    skipped_ids = sorted({*ids} - {*result.ids})
    _print_result(scope, {name: result}, participle, dry_run=dry_run, json=json, by_ids=True, skipped_ids=skipped_ids)
    if skipped_ids:
        raise typer.Exit(1)


def _change_each_schema(
    scope: Scope, run: Callable[..., BulkResult], limit: int | None, participle: str | None
) -> dict[str, BulkResult]:
    """Run a change in each schema, up to `limit` jobs in total. Report its progress if `participle` is given."""
    remaining = limit

    def change(name: str) -> BulkResult | None:
        nonlocal remaining
        if remaining == 0:
            return None
        result = run(
            limit=remaining, database=name, progress=participle and progress_reporter(f"jobs {participle}", None)
        )
        remaining = remaining and remaining - result.count
        return result

    return {name: result for name, result in scope.each(change).items() if result is not None}


def _confirm_and_change(
    scope: Scope, run: Callable[..., BulkResult], filter: Filter, limit: int | None, verb: str, participle: str
) -> dict[str, BulkResult]:
    """Count the jobs and ask. Then change only the confirmed ids, because more jobs may match the filter by now."""
    times = scope.read(database_now)
    plans = _change_each_schema(scope, partial(run, dry_run=True), limit, None)
    counts = {name: each.count for name, each in plans.items() if each.count}
    if verb == "cancel":
        _note_successors(scope, {name: each.ids for name, each in plans.items()}, filter)
        if filter.is_whole_key and not (counts or scope.has_several):  # the key may still have debounced calls
            return _change_each_schema(scope, run, limit, participle)
    if counts:
        _confirm(scope, verb, participle, plans, by_ids=False)

    def change(name: str) -> BulkResult:
        plan = plans[name]
        progress = progress_reporter(f"jobs {participle}", plan.count)
        changed = run(ids=plan.ids, database=name, progress=progress, previewed_at=times[name])
        if skipped := plan.count - changed.count - changed.conflicts - changed.refused:
            output.note(f"Skipped {pluralize(skipped, 'job')} that changed since the preview.")
        return replace(changed, conflicts=changed.conflicts + plan.conflicts, refused=changed.refused + plan.refused)

    return {name: each for name, each in plans.items() if not each.count} | scope.each(change, counts)


def _confirm_half_done(dry_run: Callable[[], BulkResult], verb: str, *, yes: bool) -> None:
    """Ask a person before a job that may be half done is replayed by its id. A script reads it in the result."""
    if verb == "replay" and not yes and sys.stdin.isatty() and (count := dry_run().half_done):
        output.confirm(f"{half_done.warning(count)} Replay anyway?")


def _note_plan(plans: Mapping[str, BulkResult], *, by_ids: bool) -> None:
    plan = sum_results(plans)
    note_causes(plan.causes, by_ids=by_ids)
    if plan.half_done:
        output.note(half_done.warning(plan.half_done))


def _note_ages(filter: Mapping[str, Any], *, yes: bool, dry_run: bool) -> None:
    if yes and not dry_run:  # a script, whose cron would mail the note
        return
    for name in AGES:
        if name in filter:
            label, words = filter_in_words(name, filter[name])
            output.note(f"This selects only jobs that were {label.lower()} {words}.")


def _note_successors(scope: Scope, ids: Mapping[str, Collection[int]], filter: Filter) -> None:
    if notice := cancel_notice({scope.databases[name]: schema_ids for name, schema_ids in ids.items()}, filter):
        output.note(notice)


def _note_protected(scope: Scope, dry_run: Callable[..., BulkResult]) -> None:
    def count_skipped(name: str) -> int:
        ids = scope.databases[name].run(protected_jobs)
        forced, plain = (dry_run(ids=ids, database=name, force=force) for force in (True, False))
        return forced.count + forced.conflicts - plain.count - plain.conflicts - plain.refused

    if (count := sum(scope.each(count_skipped).values())) > 0:
        output.note(f"Skipping {pluralize(count, 'job')}, to keep the work of unfinished sagas. --force drops that.")


def _confirm(scope: Scope, verb: str, participle: str, plans: Mapping[str, BulkResult], *, by_ids: bool) -> None:
    counts = {name: each.count for name, each in plans.items() if each.count}
    jobs = pluralize(sum(counts.values()), "job")
    if scope.has_several:
        jobs += f" in {pluralize(len(counts), 'schema')}"
    require_terminal(f"{jobs} would be {participle}")
    if scope.has_several:
        output.note(_format_schema_counts(counts))
    _note_plan(plans, by_ids=by_ids)
    output.confirm(f"Run {jobs} now?" if verb == "run_now" else f"{verb.capitalize()} {jobs}?")


def _format_schema_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} in {name}" for name, count in counts.items())


def _print_result(
    scope: Scope,
    results: Mapping[str, BulkResult],
    participle: str,
    *,
    dry_run: bool,
    json: bool,
    by_ids: bool,
    skipped_ids: Sequence[int] = (),
) -> None:
    result = sum_results(results)
    counts = {name: each.count for name, each in results.items() if each.count}
    if scope.has_several:
        result = replace(result, new_ids=())  # an id means nothing without its schema
    details = ", or asked to stop if running" if participle == "cancelled" else ""
    if result.conflicts:
        details = f". Skipped {result.conflicts}, because another active job has the same key"
    if result.refused:
        reasons = "past the point of no return, with an abandoned handler, or locked by another transaction"
        details += f". Skipped {pluralize(result.refused, 'saga')} {reasons}"
    if result.unknown:
        details += (
            f". This program doesn't know the name or signature of {result.unknown} of them. Deploy one that does"
        )
    if result.half_done:
        details += f". {result.half_done:,} of them may be half done, so check what the replay repeats"
    if len(result.new_ids) == 1:
        details = f" as job {result.new_ids[0]}{details}"
    if scope.has_several and counts:
        details += f" ({_format_schema_counts(counts)})"
    schemas = {"schemas": counts} if scope.has_several else {}
    new_ids = {"new_ids": result.new_ids} if result.new_ids else {}
    rare = {name: count for name in ("unknown", "refused", "half_done") if (count := getattr(result, name))}
    if skipped_ids:
        details += f". Not {participle}: {', '.join(map(str, skipped_ids))}"
        rare["skipped_ids"] = skipped_ids
    if not json:
        note_causes(result.causes, by_ids=by_ids)
    elif causes_to_list(result.causes)[0]:
        rare["causes"] = list(map(asdict, result.causes))
    output.answer(
        f"{pluralize(result.count, 'job')} {'would be ' if dry_run else ''}{participle}{details}",
        {"count": result.count, "conflicts": result.conflicts, **rare, **new_ids, **schemas, "dry_run": dry_run},
        json=json,
    )


def _print_cancel_result(id: int, state: str, read: Callable[[], JobRecord], *, dry_run: bool, json: bool) -> None:
    verb = "would be" if dry_run else "is"
    message = f"is running, and its worker {verb} asked to stop it" if state == "running" else f"{verb} {state}"
    if state == "running" and read().worker_gone:
        message = f"has lost its worker, and {'would' if dry_run else 'will'} be cancelled when its lease has ended"
    elif state == "pending":
        message = f"{verb} compensating. `jobs explain` says how far it is, and whether it needs a person"
    elif state == "dead":
        message = "is dead, and its compensations have begun already. `jobs explain` says how far they are"
    output.answer(f"job {id} {message}", {"id": id, "state": state, "dry_run": dry_run}, json=json)
