"""The commands that change jobs, such as `rowlock jobs replay`."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Annotated, Any, cast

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
from rowlock.model.admin.job_filter import AGES, JobFilter, filter_in_words
from rowlock.model.helpers.introspection import evaluate_signature
from rowlock.model.helpers.validation import MAX_ID, PRIORITY_MAX, pluralize
lazy from rowlock.admin.changes import JobChange, notices, skip_notice
lazy from rowlock.admin.schemas.scope import Scope
lazy from rowlock.admin.schemas.sums import sum_results
lazy from rowlock.features.steps.outstanding_compensations import protected_jobs
lazy from rowlock.store.admin import records
lazy from rowlock.store.admin.audit import Action
lazy from rowlock.store.admin.bulk import BulkResult
lazy from rowlock.store.admin.causes import causes_to_list
lazy from rowlock.store.sql_context import database_now

_IDS_HELP = "Only these jobs. If one is refused, the command says why, changes the others, and exits with 1."
Ids = Annotated[list[str] | None, typer.Argument(metavar="ID", description=_IDS_HELP)]
MaxOption = Annotated[
    int | None, typer.Option("--limit", ge=1, le=MAX_ID, description="Change at most this many jobs, oldest first.")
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
_REACHED = ("descendants", "waiting_parents", "successors")
"""The fields of `BulkResult` that count others than the selected jobs."""
DryRun = Annotated[
    bool, typer.Option("--dry-run", description="Change nothing. Count the jobs, and list their errors.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", description="Don't ask for confirmation.")]


def _build_command(verb: str, help: str) -> Callable[..., None]:
    """Create the command for the method `verb` of `app.jobs`."""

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
        given = {"runnable": runnable, "restart": restart, "force": force, "to": to}
        options = {name: value for name, value in given.items() if verb in _VERBS_BY_OPTION[name]}
        with app_and_scope(app, database, all_schemas=all_schemas) as (loaded_app, scope):
            _check_scope(scope, ids, yes=yes, all_schemas=all_schemas, dry_run=dry_run)
            change = JobChange(
                loaded_app, scope, Action(verb), cast("JobFilter", filter), by=by, detached=True, **options
            )
            if len(ids) == 1:
                _change_one(change, ids[0], dry_run=dry_run, yes=yes, json=json)
            elif ids:
                _change_several(change, ids, dry_run=dry_run, yes=yes, json=json)
            else:
                _note_ages(filter, yes=yes, dry_run=dry_run)
                if (restart or verb in {"purge", "cancel"}) and not force:
                    _note_protected(change)
                results = _change_matching(change, limit, dry_run=dry_run, yes=yes)
                if not any(results.values()):  # the job's name may be misspelt
                    warn_if_unknown_job(loaded_app, filter.get("job"))
                _print_result(change, results, dry_run=dry_run, json=json, by_ids=False)

    signature = evaluate_signature(change)  # Typer reads the options from it
    parameters = [each for each in signature.parameters.values() if verb in _VERBS_BY_OPTION.get(each.name, {verb})]
    vars(change)["__signature__"] = signature.replace(parameters=parameters)
    change.__doc__ = help
    return change


replay = _build_command(
    "replay",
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


def _change_one(change: JobChange, id: int, *, dry_run: bool, yes: bool, json: bool) -> None:
    """Change one job, and print the result. A person must confirm only the replay of one that may be half done."""
    [(name, db)] = change.scope.databases.items()
    run = partial(change.call, id, database=name)
    effects = change.describe(name, [id])  # first, because a worker may pass the change on at once
    if effects.half_done and not (dry_run or yes) and sys.stdin.isatty():
        run(dry_run=True)  # raises if the job is refused
        output.confirm(" ".join([*change.warnings(effects), "Replay anyway?"]))
    result = run(dry_run=dry_run)
    if isinstance(result, BulkResult):
        result = replace(effects, unknown=result.unknown, new_ids=result.new_ids, causes=result.causes)
        _print_result(change, {name: result}, dry_run=dry_run, json=json, by_ids=True)
        return
    is_worker_gone = result == "running" and db.run(records.get, id).worker_gone is not None
    summary = f"job {id} {_after_cancel(result, is_worker_gone=is_worker_gone, dry_run=dry_run)}"
    value = {"id": id, "state": result, **_rare_counts(effects), "dry_run": dry_run}
    output.answer(_with_sentences(summary, change.warnings(effects)), value, json=json)


def _change_several(change: JobChange, ids: Sequence[int], *, dry_run: bool, yes: bool, json: bool) -> None:
    """Change several jobs of one schema by their ids, and print the result. Exit with 1 if any is refused."""
    [(name, db)] = change.scope.databases.items()
    run = partial(change.call, database=name)
    previewed_at = db.run(database_now)
    allowed = ids if yes and not dry_run else change_each(partial(run, dry_run=True), ids).ids
    if change.action in {Action.REPLAY, Action.RERUN}:  # only one dry run for all finds those that share a key
        result = plan = change.dry_run(name, None, allowed)
    else:
        result = plan = change.describe(name, allowed)
    if yes and not dry_run:
        result = replace(change_each(run, allowed), **{each: getattr(plan, each) for each in _REACHED})
    elif allowed and not dry_run:
        _confirm(change, {name: plan}, by_ids=True)
        result = change_each(unless_ended_since(db, previewed_at, run), allowed)
    skipped_ids = sorted({*ids} - {*result.ids})
    _print_result(change, {name: result}, dry_run=dry_run, json=json, by_ids=True, skipped_ids=skipped_ids)
    if skipped_ids:
        raise typer.Exit(1)


def _change_matching(change: JobChange, limit: int | None, *, dry_run: bool, yes: bool) -> Mapping[str, BulkResult]:
    """Change the jobs that match the filter, up to `limit` in all schemas. Without `yes`, show the plan and ask."""
    progress = partial(progress_reporter, f"jobs {change.participle}")

    def run(name: str, remaining: int | None) -> BulkResult:
        return change.call(database=name, limit=remaining, progress=progress(None))

    if yes and not dry_run:
        return change.in_each_schema(run, limit)
    plan = change.plan(limit)
    if dry_run:
        return plan.results
    if not plan.ids:
        may_drop_calls = change.action is Action.CANCEL and change.criteria.is_whole_key  # debounced ones, of no job
        return change.in_each_schema(run, limit) if may_drop_calls and not change.scope.has_several else plan.results
    _confirm(change, plan.results, by_ids=False)
    results, skipped = change.apply(plan, progress)
    if skipped:
        output.note(skip_notice(skipped))
    return results


def _note_ages(filter: Mapping[str, Any], *, yes: bool, dry_run: bool) -> None:
    if yes and not dry_run:  # a script, whose cron would mail the note
        return
    for name in AGES:
        if name in filter:
            label, words = filter_in_words(name, filter[name])
            output.note(f"This selects only jobs that were {label.lower()} {words}.")


def _note_protected(change: JobChange) -> None:
    def count_skipped(name: str) -> int:
        ids = change.scope.databases[name].run(protected_jobs)
        forced, plain = (change.call(ids=ids, database=name, dry_run=True, force=force) for force in (True, False))
        return forced.count + forced.conflicts - plain.count - plain.conflicts - plain.refused

    if (count := sum(change.scope.each(count_skipped).values())) > 0:
        output.note(f"Skipping {pluralize(count, 'job')}, to keep the work of unfinished sagas. --force drops that.")


def _confirm(change: JobChange, plans: Mapping[str, BulkResult], *, by_ids: bool) -> None:
    total = sum_results(plans)
    counts = {name: each.count for name, each in plans.items() if each.count}
    jobs = pluralize(total.count, "job")
    if change.scope.has_several:
        jobs += f" in {pluralize(len(counts), 'schema')}"
    if warnings := change.warnings(total):
        output.note(" ".join(warnings))
    require_terminal(f"{jobs} would be {change.participle}")
    if change.scope.has_several:
        output.note(_format_schema_counts(counts))
    note_causes(total.causes, by_ids=by_ids)
    output.confirm(f"Run {jobs} now?" if change.action is Action.RUN_NOW else f"{change.action.capitalize()} {jobs}?")


def _format_schema_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} in {name}" for name, count in counts.items())


def _print_result(
    change: JobChange,
    results: Mapping[str, BulkResult],
    *,
    dry_run: bool,
    json: bool,
    by_ids: bool,
    skipped_ids: Sequence[int] = (),
) -> None:
    result = sum_results(results)
    summary = change.summary(result.count, dry_run=dry_run)
    sentences = [*notices(result), *change.warnings(result)]
    value: dict[str, object] = {"count": result.count, "conflicts": result.conflicts, **_rare_counts(result)}
    if skipped_ids:
        sentences.append(f"Not {change.participle}: {', '.join(map(str, skipped_ids))}.")
        value["skipped_ids"] = skipped_ids
    if not json:
        note_causes(result.causes, by_ids=by_ids)
    elif causes_to_list(result.causes)[0]:
        value["causes"] = list(map(asdict, result.causes))
    if change.scope.has_several:  # an id means nothing without its schema
        value["schemas"] = counts = {name: each.count for name, each in results.items() if each.count}
        summary += f" ({_format_schema_counts(counts)})" if counts else ""
    elif result.new_ids:
        value["new_ids"] = result.new_ids
        summary += f" as job {result.new_ids[0]}" if len(result.new_ids) == 1 else ""
    output.answer(_with_sentences(summary, sentences), value | {"dry_run": dry_run}, json=json)


def _rare_counts(result: BulkResult) -> dict[str, int]:
    return {name: count for name in ("unknown", "refused", "half_done", *_REACHED) if (count := getattr(result, name))}


def _with_sentences(summary: str, sentences: Sequence[str]) -> str:
    return f"{summary}. {' '.join(sentences)}" if sentences else summary


def _after_cancel(state: str, *, is_worker_gone: bool, dry_run: bool) -> str:
    """Return what is true of a job after a cancel by its id, which has returned `state`."""
    verb = "would be" if dry_run else "is"
    if is_worker_gone:
        return f"has lost its worker, and {'would' if dry_run else 'will'} be cancelled when its lease has ended"
    return {
        "running": f"is running, and its worker {verb} asked to stop it",
        "pending": f"{verb} compensating. `jobs explain` says how far it is, and whether it needs a person",
        "dead": "is dead, and its compensations have begun already. `jobs explain` says how far they are",
    }.get(state, f"{verb} {state}")
