"""Merge the same problem of several schemas into one."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from rowlock.admin.diagnosis import summarize_failures
from rowlock.admin.schemas.sums import SharedFailure, group_across_schemas
from rowlock.model.admin.problems import Problem, ProblemKind
from rowlock.model.attempts.settlement import State
from rowlock.model.helpers.validation import pluralize
from rowlock.store.admin.counts import OTHERS

_STATES = {ProblemKind.RETRYING: State.PENDING, ProblemKind.BLOCKED: State.BLOCKED, ProblemKind.DEAD: State.DEAD}


def merge_problems(problems: Iterable[Problem], groups: Sequence[SharedFailure]) -> Iterator[Problem]:
    """Yield one problem for each cause. `groups` are the failure groups of the same schemas."""
    for pairs in group_across_schemas({"": problems}, _cause_key):
        same_cause = [problem for _, problem in pairs]
        worst = max(same_cause, key=attrgetter("needs_attention", "count"))
        schemas = tuple(dict.fromkeys(each.database for each in same_cause))
        if len(schemas) == 1:
            yield from same_cause
        elif not is_failure_summary(worst):
            yield _merge_into_worst(worst, same_cause, schemas)
        elif any(each.state is _STATES[worst.kind] for each in groups):
            yield restate_across_schemas(worst, groups)


def is_failure_summary(problem: Problem) -> bool:
    """Return whether a problem sums up the failure groups of one state."""
    return problem.kind in _STATES and problem.table is None


def _cause_key(problem: Problem) -> object:
    if problem.kind is ProblemKind.FULL_LIMIT:  # the advice tells a full limit from one that is 0 or undeclared
        return problem.kind, problem.limit, problem.advice
    if problem.kind is ProblemKind.UNREADABLE:  # the summary tells a schema that needs a migration from a locked one
        return problem.kind, problem.table, problem.summary.replace(repr(problem.database), "")
    return (
        problem.kind,
        problem.queue,
        problem.table,
        problem.limit,
        None if is_failure_summary(problem) else problem.job,
    )


def restate_across_schemas(worst: Problem, groups: Sequence[SharedFailure]) -> Problem:
    """Restate a problem of retrying, blocked or dead jobs for all schemas that have groups in that state."""
    groups = [each for each in groups if each.state is _STATES[worst.kind]]
    schemas = tuple(sorted({name for each in groups for name in each.schemas}))
    problem = summarize_failures(worst.kind, groups, worst.advice, where=f" in {pluralize(len(schemas), 'schema')}")
    database = max(groups, key=lambda each: (each.job != OTHERS, each.count)).schemas[0]  # where `job_id` is
    return replace(problem, needs_attention=worst.needs_attention, database=database, schemas=schemas)


def _merge_into_worst(worst: Problem, same_cause: Sequence[Problem], schemas: tuple[str, ...]) -> Problem:
    """Describe the worst case, because the numbers and ids of a summary belong to one schema."""
    count = sum(each.count for each in same_cause)
    command = worst.command
    if not count and all(each.summary == worst.summary for each in same_cause):
        summary = f"{worst.summary} in {len(schemas):,} schemas"
    else:
        where = "" if worst.database in worst.summary else f" in {worst.database}"
        summary = f"{worst.summary}{where}, and likewise in {pluralize(len(schemas) - 1, 'other schema')}"
    without_database = command[:-2] if command[-2:-1] == ("--database",) else command
    if command[:2] == ("jobs", "list"):
        command = without_database
    elif command[:2] == ("queues", "resume"):  # not `limits reset`, which would remove other schemas' overrides
        command = (*without_database, "--all-schemas")
    return replace(worst, summary=summary, command=command, count=count, schemas=schemas)
