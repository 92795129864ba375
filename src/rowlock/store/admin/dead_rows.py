"""What operators see of a queue table's dead rows, and of a change to them. The feature has the statements."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple, Protocol

import msgspec
import sqlalchemy as sa

from rowlock.store.admin.audit import Action
from rowlock.store.admin.bulk import ProgressCallback
from rowlock.store.foreign_keys import TableName


@dataclass(frozen=True, slots=True)
class DeadRow:
    """A dead row of a queue table."""

    id: Any
    """The value of the row's id column."""
    run_at: datetime | None
    """When its last attempt was due, in UTC. None if the table has no `run_at`."""
    payload: str | None
    """The handler's input as text, if it was asked for and can be read."""
    error: str | None = None
    """Why the row has died, if the table has the role `error`. For example "failed: smtplib.SMTPException"."""


@dataclass(frozen=True, slots=True)
class DeadRowPage:
    """A page of dead rows, in the order of their ids. A page without `items` is false."""

    items: list[DeadRow]
    """The rows of this page."""
    next: Any
    """The `after` of the next page, or None on the last one."""
    table: str
    """The table that has the rows: the queue table, or its dead-letter table."""
    warning: str | None = None
    """Names the other subscriptions that the rows may belong to, if there are any. A change then needs `ids`."""
    total: int | None = None
    """The number of rows on all pages. Only the first page has it."""

    def __bool__(self) -> bool:
        return bool(self.items)


@dataclass(frozen=True, slots=True)
class RowsResult:
    """The number of dead rows that were changed, or would be in a dry run. The result is false if that is 0."""

    count: int
    """The number of changed rows."""
    conflicts: int = 0
    """The rows that stay, because their id is taken, or a constraint or a trigger refuses them.

    A dry run finds only the taken ids.
    """
    held: int = 0
    """The rows that stay, because a handler is running them, or another transaction has locked them."""
    referenced: Mapping[str, int] = field(default_factory=dict[str, int])
    """The rows that stay, because other rows refer to them, counted by the name of the referring table."""
    not_dead: int = 0
    """The given ids that belong to no dead row."""
    repeated: int = 0
    """The rows that stay, because they have the same id, in a dead-letter table without a primary key.

    A purge takes all rows with an id or none. They must fit `limit`, and `ids` must have the id once for each.
    """
    ids: tuple[Any, ...] = field(default=(), compare=False, repr=False)
    """The id of each row that is counted in `count`."""
    effect: str = field(default="", compare=False, repr=False)
    """What the change does to the rows, and in which tables, as sentences for a preview."""
    skipped_ids: tuple[Any, ...] = field(default=(), compare=False, repr=False)
    """The given ids whose rows aren't counted in `count`, for any reason."""

    def __bool__(self) -> bool:
        return self.count > 0


def id_text(id: object) -> str:
    """Return a row's id as the text that selects it in a command or a form."""
    return str(msgspec.to_builtins(id, enc_hook=str))


def sum_row_results(results: Sequence[RowsResult]) -> RowsResult:
    """Add up the results of the parts of a change."""
    referenced = Counter[str]()
    for each in results:
        referenced.update(each.referenced)
    return RowsResult(
        count=sum(each.count for each in results),
        conflicts=sum(each.conflicts for each in results),
        held=sum(each.held for each in results),
        referenced=dict(referenced),
        not_dead=sum(each.not_dead for each in results),
        repeated=sum(each.repeated for each in results),
        ids=tuple(id_ for each in results for id_ in each.ids),
        skipped_ids=tuple(id_ for each in results for id_ in each.skipped_ids),
    )


class Reference(NamedTuple):
    """A table whose rows refer to those that an operator deletes, directly or along cascades."""

    table: TableName
    keeps: Callable[[sa.Select[*tuple[Any, ...]]], sa.ColumnElement[bool]] | None
    """Takes a query for some rows, and returns the condition that such a row must stay.

    None if the key's ON DELETE action may run.
    """


class RowSelection(NamedTuple):
    """The dead rows that a change is about."""

    ids: Sequence[object] | None
    """Only these, as values or as text. None for all."""
    limit: int | None


class DeadRows(Protocol):
    """The dead rows of one subscription."""

    @property
    def warning(self) -> str | None:
        """The sentences that say which other subscriptions the rows may belong to. A change then needs ids."""
        ...

    def page(self, *, limit: int, after: object, payloads: bool) -> DeadRowPage:
        """Return the rows behind the id `after`, or from the start if that is None."""
        ...

    def change(
        self,
        action: Action,
        selection: RowSelection,
        *,
        dry_run: bool,
        by: str | None,
        progress: ProgressCallback | None,
    ) -> RowsResult:
        """Replay or purge rows, and audit it. Run this on Rowlock's own connections."""
        ...
