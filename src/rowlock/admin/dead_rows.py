"""Find the dead rows that an operator means, plan and apply a change to them, and word its notices."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from types import EllipsisType
from typing import Any, TypedDict

from rowlock.admin.filters import check_id_list, checked_by, checked_change_limit, refuse_none
from rowlock.errors import ArgumentError, NotFound
from rowlock.model.helpers.validation import check_flags, check_text, did_you_mean, pluralize, short_repr
from rowlock.store.admin import records
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import ProgressCallback
from rowlock.store.admin.dead_rows import DeadRows, RowSelection, RowsResult, sum_row_results
from rowlock.store.connections.caller import Write
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import perform
from rowlock.store.connections.registry import get_database
from rowlock.worker.feature import consumed_tables
from rowlock.worker.setup.app_view import AppView

PARTICIPLES = {Action.REPLAY: "replayed", Action.PURGE: "purged"}
"""The changes of dead rows, with their words in a notice."""
MAX_ERROR_BYTES = 4_096


class RowOptions(TypedDict, total=False):
    """The options of `app.queues.replay` and `app.queues.purge`."""

    ids: Collection[Any]
    """Change only the dead rows with these ids, as values or as text. Pass a dry run's `ids` to change no others."""
    error: str
    """Change only the rows whose `error` column contains this text. Case is ignored, and there are no wildcards."""
    limit: int | None
    """The maximum number of rows to change, in the order of their ids, or of `ids`. The default is all."""
    dry_run: bool
    """Change nothing, and return what would be changed."""
    progress: Callable[[int], object] | None
    """Called after each chunk of rows with the number changed so far. If it raises, the change stops there."""
    by: str | None
    """The person or program that makes the change, for the audit log. At most 255 bytes."""
    database: str | None
    """The name of a configured database. Optional unless several have a subscription with this name."""


def find_dead_rows(app: AppView, name: str, database: str | None, error: str | None) -> tuple[Database, DeadRows]:
    """Return a subscription's database and dead rows. Raises `ArgumentError` or `NotFound`."""
    if not isinstance(name, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f"`name` is {short_repr(name)}. Pass the name of a subscription.")
    if error is not None:
        error = check_text(error, what="error", high=MAX_ERROR_BYTES, error_class=ArgumentError)
    app.load()
    chosen = None if database is None else get_database(app.databases, database).name
    tables = [each for each in consumed_tables(app) if chosen in {None, each.database}]
    named = [each for each in tables if each.queue == name]
    if not named:
        raise NotFound(
            f"{'This program' if chosen is None else f'Database {chosen!r}'} has no subscription to a queue table "
            f"named {short_repr(name)}{did_you_mean(name, [each.queue for each in tables])}. For the jobs of a queue, "
            "use `rowlock jobs` or `app.jobs`."
        )
    if len(named) > 1:
        databases = " and ".join(repr(each.database) for each in named)
        raise ArgumentError(f"The databases {databases} have a subscription named {name!r}. Name the one you mean.")
    db = get_database(app.databases, named[0].database)
    return db, named[0].dead_rows(db, error)


def change_dead_rows(
    app: AppView,
    action: Action,
    name: str,
    /,
    *,
    ids: Collection[Any] | EllipsisType = ...,
    error: str | EllipsisType = ...,
    limit: int | None = None,
    dry_run: bool = False,
    progress: ProgressCallback | None = None,
    by: str | None = None,
    database: str | None = None,
) -> Write[RowsResult]:
    """Return a replay or a purge with these `RowOptions`. Raises `ArgumentError` or `NotFound`."""
    refuse_none(action, {"ids": ids, "error": error})
    if ids is not ...:
        check_id_list(ids, of="row")
    if progress is not None and not callable(progress):
        raise ArgumentError(f"`progress` is {short_repr(progress)}. Pass a function that takes a number.")
    check_flags(dry_run=dry_run)
    selection = RowSelection(None if ids is ... else list(ids), checked_change_limit(limit))
    db, rows = find_dead_rows(app, name, database, None if error is ... else error)
    operation = partial(rows.change, action, selection, dry_run=dry_run, by=checked_by(by), progress=progress)
    return Write(app._binding, db, operation, detached=True, has_changed=lambda result: bool(result) and not dry_run)


@dataclass(frozen=True, slots=True)
class RowChange:
    """A replay or a purge that a person asks for. The commands and the dashboard only show what this returns."""

    app: AppView
    action: Action
    name: str
    database: str | None
    error: str | None
    by: str | None

    def run(self, ids: Collection[Any] | None, **options: Any) -> RowsResult:
        """Change the dead rows with these ids, or all for None. With `dry_run`, return the plan for that."""
        options |= {name: value for name, value in (("ids", ids), ("error", self.error)) if value is not None}
        change = change_dead_rows(self.app, self.action, self.name, database=self.database, by=self.by, **options)
        return change.run(None, f"queues.{self.action}")

    def apply(self, plan: RowsResult, progress: ProgressCallback) -> RowsResult:
        """Change only the rows of a plan, because more may be dead by now. The result has the plan's omissions, too."""
        return sum_row_results([replace(plan, count=0, ids=()), self.run(plan.ids, progress=progress)])

    def summary(self, result: RowsResult, *, dry_run: bool = False) -> str:
        """Return the sentences that say how many rows were changed, and which were left out."""
        changed = f"{pluralize(result.count, 'row')} {'would be ' if dry_run else ''}{PARTICIPLES[self.action]}."
        return " ".join([changed, *self.omissions(result)])

    def omissions(self, result: RowsResult) -> list[str]:
        """Return a sentence for each reason why rows were left out."""
        advice = "To purge them, choose that id once for each row. To replay them, change their ids in your table"
        not_dead = "no longer dead" if self.error is None else "not dead with that error"
        reasons = [
            (result.conflicts, "whose id is taken, or that a constraint or a trigger refuses"),
            (result.held, "that a handler or another transaction holds. Try again later"),
            *((count, f"that table {table!r} still refers to") for table, count in result.referenced.items()),
            (result.not_dead, f"that {'is' if result.not_dead == 1 else 'are'} gone or {not_dead}"),
            (result.repeated, f"with an id that died more than once. {advice}"),
        ]
        return [f"Left out: {pluralize(count, 'row')} {reason}." for count, reason in reasons if count]


def refuse_queue_table(app: AppView, db: Database, queue: object, action: Action) -> None:
    """Raise `ArgumentError` if a replay or a purge of jobs names a `queue` that has only rows."""
    if queue is not None and (advice := table_queue_advice(app, db, queue, action)):
        in_queue = records.Filter(values={"queue": queue})  # an enqueue can name any queue
        if not perform(lambda conn: records.list_(conn, db, filter=in_queue, limit=1, after=None)):
            raise ArgumentError(advice)


def table_queue_advice(app: AppView, db: Database, queue: object, verb: str) -> str | None:
    """Return which call to use instead of one of `app.jobs`, if `queue` is a subscription and no job's queue."""
    has_jobs = any(job.queue == queue and job.database == db.declared_name for job in app.declared_jobs.values())
    if has_jobs or not any(each.queue == queue and each.database == db.name for each in consumed_tables(app)):
        return None
    command, method = ("dead", "dead_rows") if verb == "list" else (verb, verb)
    return (
        f"{queue!r} has the rows of a queue table, which aren't jobs. To {verb} its dead rows, use "
        f"`{db.program} queues {command}` or `app.queues.{method}`."
    )
