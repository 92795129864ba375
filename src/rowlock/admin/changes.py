"""Plan an operator's change of jobs, apply exactly that plan, and word both.

The commands, the dashboard and Django's admin all go through `JobChange`, and only show what it says.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple

from rowlock.admin.filters import checked_filter
from rowlock.admin.jobs import StoredJobs
from rowlock.admin.schemas.scope import Scope
from rowlock.admin.schemas.sums import sum_results
from rowlock.model.admin.job_filter import JobFilter
from rowlock.model.helpers.validation import pluralize
from rowlock.store.admin import half_done
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import BulkResult, ProgressCallback
from rowlock.store.admin.effects import with_effects
from rowlock.store.jobs.transitions import DEAD_LETTERS
from rowlock.store.sql_context import database_now
from rowlock.worker.setup.app_view import AppView

_PARTICIPLES = {
    Action.REPLAY: "replayed",
    Action.PURGE: "purged",
    Action.CANCEL: "cancelled",
    Action.RUN_NOW: "made due",
    Action.PRIORITIZE: "prioritized",
    Action.RERUN: "run again",
}


class Plan(NamedTuple):
    """What a change would do."""

    results: Mapping[str, BulkResult]
    """The dry runs, by database name."""
    times: Mapping[str, datetime]
    """When the plan was made, in each declared database. A job that ends later is left out, with its unseen error."""

    @classmethod
    def of(cls, ids: Mapping[str, Sequence[int]], times: Mapping[str, datetime]) -> Plan:
        """Return the plan whose `ids` and `times` have come back from a form."""
        return cls({name: BulkResult(len(each), 0, ids=tuple(each)) for name, each in ids.items()}, times)

    @property
    def ids(self) -> dict[str, list[int]]:
        """The jobs to change, by database name."""
        return {name: list(each.ids) for name, each in self.results.items() if each.count}

    @property
    def total(self) -> BulkResult:
        """The numbers of all schemas."""
        return sum_results(self.results)


class JobChange:
    """An action on the jobs that match a filter. `options` are those of its method of `app.jobs`, such as `by`."""

    def __init__(self, app: AppView, scope: Scope, action: Action, filter: JobFilter, **options: Any) -> None:
        self.scope = scope
        self.action = action
        self.participle = _PARTICIPLES[action]
        self.criteria = checked_filter(app, **filter)
        self.call: Callable[..., Any] = partial(getattr(StoredJobs(app), action), **filter, **options)
        """The method of `app.jobs`, for a change that needs no plan."""
        self._restart: bool = options.get("restart", False)
        self._force: bool = options.get("force", False)

    def dry_run(self, database: str, limit: int | None, ids: Sequence[int] | None = None) -> BulkResult:
        """Return what would change in one database: at most `limit` jobs, and only these `ids` if they are given."""
        return self.call(database=database, dry_run=True, limit=limit, **({} if ids is None else {"ids": ids}))

    def describe(self, database: str, ids: Sequence[int]) -> BulkResult:
        """Return what `dry_run` would, for jobs that the caller has checked in another way."""
        selected = BulkResult(len(ids), 0, ids=tuple(ids))
        return self.scope.databases[database].run(with_effects, self.action, selected, restart=self._restart)

    def plan(
        self,
        limit: int | None = None,
        dry_run: Callable[[str, int | None], BulkResult] | None = None,
        only: Sequence[str] | None = None,
    ) -> Plan:
        """Find up to `limit` jobs in all schemas, or in `only` these. The caller can bring its own `dry_run`."""
        times: dict[str, datetime] = {}

        def find(name: str, remaining: int | None) -> BulkResult:
            db = self.scope.databases[name]
            if db.declared_name not in times:
                times[db.declared_name] = db.run(database_now)
            return (dry_run or self.dry_run)(name, remaining)

        return Plan(self.in_each_schema(find, limit, only), times)

    def apply(
        self, plan: Plan, progress: Callable[[int], ProgressCallback] | None = None
    ) -> tuple[dict[str, BulkResult], int]:
        """Change the jobs of a plan that still match, and no others, because more may match the filter by now.

        Return the results by database name, with the jobs that the plan has left out, and how many more were skipped.
        `progress` takes the number of a schema's jobs.
        """
        skipped = 0

        def change(name: str) -> BulkResult:
            nonlocal skipped
            planned = plan.results[name]
            previewed_at = plan.times.get(self.scope.databases[name].declared_name)
            report = progress and progress(planned.count)
            done = self.call(ids=planned.ids, database=name, previewed_at=previewed_at, progress=report)
            skipped += planned.count - done.count - done.conflicts - done.refused
            return replace(done, conflicts=done.conflicts + planned.conflicts, refused=done.refused + planned.refused)

        empty = {name: each for name, each in plan.results.items() if not each}
        return empty | self.scope.each(change, plan.ids), skipped

    def in_each_schema(
        self, run: Callable[[str, int | None], BulkResult], limit: int | None, only: Sequence[str] | None = None
    ) -> dict[str, BulkResult]:
        """Call `run` with each database's name and what is left of `limit`, until nothing is left."""
        results: dict[str, BulkResult] = {}

        def run_if_left(name: str) -> None:
            if (remaining := limit and limit - sum(each.count for each in results.values())) != 0:
                results[name] = run(name, remaining)

        self.scope.each(run_if_left, only)
        return results

    def warnings(self, total: BulkResult) -> list[str]:
        """Return the sentences about effects that the selection doesn't show. A person should read them first."""
        warnings = [half_done.warning(total.half_done)] if total.half_done else []
        if total.descendants:
            verb = "replays" if self.action is Action.REPLAY and not self._restart else "cancels"
            warnings.append(f"This also {verb} up to {pluralize(total.descendants, 'child job')}.")
        if total.waiting_parents:
            warnings.append(f"{pluralize(total.waiting_parents, 'waiting parent job')} may fail.")
        if total.successors:
            fate = "will be dropped, too" if self.criteria.is_whole_key else "will still run after the cancel"
            warnings.append(f"{pluralize(total.successors, 'debounced successor')} with newer arguments {fate}.")
        return warnings

    def summary(self, count: int, *, dry_run: bool = False) -> str:
        """Return words such as "3 jobs replayed", without a full stop."""
        # Only sagas can be cancelled in these states. Force drops their compensations.
        if self.action is Action.CANCEL and self.criteria.state in DEAD_LETTERS and not self._force:
            return f"{pluralize(count, 'job')} {'would' if dry_run else 'will'} compensate"
        if_running = ", or asked to stop if running" if self.action is Action.CANCEL else ""
        return f"{pluralize(count, 'job')} {'would be ' if dry_run else ''}{self.participle}{if_running}"

    def report(self, result: BulkResult, skipped: int = 0) -> str:
        """Return all that there is to say after the change. `skipped` is the number that `apply` has returned."""
        skips = [skip_notice(skipped)] if skipped else []
        return " ".join([f"{self.summary(result.count)}.", *notices(result), *self.warnings(result), *skips])


def notices(result: BulkResult) -> list[str]:
    """Return the sentences about the jobs that a change leaves out, or that may never run after it."""
    sentences = {
        "Left out: {} whose key is taken, by an active job or by an older one of the selection.": result.conflicts,
        "Left out: {} past the point of no return, with an abandoned handler, or locked.": result.refused,
        "{} will wait for a program that knows the job's name and signature. Deploy one that does.": result.unknown,
    }
    return [sentence.format(pluralize(count, "job")) for sentence, count in sentences.items() if count]


def skip_notice(skipped: int) -> str:
    """Return the sentence about the jobs that `JobChange.apply` has skipped."""
    return f"Skipped {pluralize(skipped, 'job')} that changed in the meantime, or can't be changed this way."
