"""Find the subscription whose dead rows an operator means, and check the options of a change."""

from collections.abc import Callable, Collection
from functools import partial
from types import EllipsisType
from typing import Any, TypedDict

from rowlock.admin.filters import check_id_list, checked_by, checked_change_limit, refuse_none
from rowlock.errors import ArgumentError, NotFound
from rowlock.model.helpers.validation import check_flags, did_you_mean, short_repr
from rowlock.store.admin import records
from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import ProgressCallback
from rowlock.store.admin.dead_rows import DeadRows, RowSelection, RowsResult
from rowlock.store.connections.caller import Write
from rowlock.store.connections.database import Database
from rowlock.store.connections.operation import perform
from rowlock.store.connections.registry import get_database
from rowlock.worker.feature import consumed_tables
from rowlock.worker.setup.app_view import AppView


class RowOptions(TypedDict, total=False):
    """The options of `app.queues.replay` and `app.queues.purge`."""

    ids: Collection[Any]
    """Change only the dead rows with these ids, as values or as text. Pass a dry run's `ids` to change no others."""
    limit: int | None
    """The maximum number of rows to change, in the order of their ids, or of `ids`. The default is all."""
    dry_run: bool
    """Change nothing, and return what would be changed."""
    progress: Callable[[int], object] | None
    """Called after each chunk of 200 rows with the number changed so far. If it raises, the change stops there."""
    by: str | None
    """The person or program that makes the change, for the audit log. At most 255 bytes."""
    database: str | None
    """The name of a configured database. Optional unless several have a subscription with this name."""


def find_dead_rows(app: AppView, name: str, database: str | None) -> tuple[Database, DeadRows]:
    """Return a subscription's database and dead rows. Raises `ArgumentError` or `NotFound`."""
    if not isinstance(name, str):  # pyright: ignore[reportUnnecessaryIsInstance]  # callers need not be typed
        raise ArgumentError(f"`name` is {short_repr(name)}. Pass the name of a subscription.")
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
    return db, named[0].dead_rows(db)


def change_dead_rows(
    app: AppView,
    action: Action,
    name: str,
    /,
    *,
    ids: Collection[Any] | EllipsisType = ...,
    limit: int | None = None,
    dry_run: bool = False,
    progress: ProgressCallback | None = None,
    by: str | None = None,
    database: str | None = None,
) -> Write[RowsResult]:
    """Return a replay or a purge with these `RowOptions`. Raises `ArgumentError` or `NotFound`."""
    refuse_none(action, {"ids": ids})
    if ids is not ...:
        check_id_list(ids, of="row")
    if progress is not None and not callable(progress):
        raise ArgumentError(f"`progress` is {short_repr(progress)}. Pass a function that takes a number.")
    check_flags(dry_run=dry_run)
    selection = RowSelection(None if ids is ... else list(ids), checked_change_limit(limit))
    db, rows = find_dead_rows(app, name, database)
    operation = partial(rows.change, action, selection, dry_run=dry_run, by=checked_by(by), progress=progress)
    return Write(app._binding, db, operation, detached=True, has_changed=lambda result: bool(result) and not dry_run)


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
