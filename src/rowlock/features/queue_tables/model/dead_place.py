"""Where a subscription's dead rows are. The count, the list, a replay and a purge all select them by this."""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from typing import Any

import sqlalchemy as sa
from sqlalchemy import ColumnElement, Table

from rowlock.features.queue_tables.model.queue_table import QueueTable
from rowlock.features.queue_tables.model.subscription import Subscription


@dataclass(frozen=True, slots=True, eq=False)
class DeadPlace:
    """The rows that a subscription has given up."""

    description: QueueTable
    """The table that has them, with the roles of the subscription's own."""
    conditions: tuple[ColumnElement[bool], ...]
    consumers: tuple[Subscription[Any], ...]
    """The other subscriptions that take these rows as their work."""
    sharers: tuple[Subscription[Any], ...]
    """The other subscriptions whose dead rows can't be told from these."""


def dead_place(subscription: Subscription[Any], everyone: Sequence[Subscription[Any]]) -> DeadPlace:
    """Return where a subscription's dead rows are. `everyone` has the application's subscriptions."""
    description = subscription.table
    definition = description._definition
    if subscription.dead_letter is None:
        statuses = definition.status_values
        if statuses is None or statuses.dead in (None, statuses.done):
            return DeadPlace(description, (sa.false(),), (), ())
        is_dead = definition.roles["status"] == statuses.dead
        return DeadPlace(description, (*_in_group(description, subscription.group), is_dead), (), ())

    if subscription.dead_letter.table is not None:
        description = _with_table(description, subscription.dead_letter.table)
    address = _dead_address(subscription)
    others = [each for each in everyone if each is not subscription and each.database == subscription.database]
    consumers = [each for each in others if address.overlaps(_Address.of(each.table.table, each.table, each.group))]
    sharers = [each for each in others if each.dead_letter is not None and address.overlaps(_dead_address(each))]
    # A dead letter that somebody has processed is no longer dead. A replay would do its work twice.
    done = [each.table._definition.done_condition for each in (subscription, *consumers)]
    not_done = [sa.case((each, 1), else_=0) == 0 for each in done if each is not None]  # NOT would miss a NULL
    return DeadPlace(description, (*_in_group(description, address.group), *not_done), tuple(consumers), tuple(sharers))


@dataclass(frozen=True, slots=True)
class _Address:
    """A table, or one of its groups."""

    table: str
    group_column: str | None
    group: object | None

    @classmethod
    def of(cls, table: Table[Any], description: QueueTable, group: object | None) -> _Address:
        column = None if group is None else description._definition.roles["group"].name
        return cls(table.fullname, column, group)

    def overlaps(self, other: _Address) -> bool:
        """Return whether a row can be in both."""
        return self.table == other.table and (self.group_column != other.group_column or self.group == other.group)


def _dead_address(subscription: Subscription[Any]) -> _Address:
    dead_letter = subscription.dead_letter
    assert dead_letter is not None
    if dead_letter.table is None:
        return _Address.of(subscription.table.table, subscription.table, dead_letter.group)
    return _Address.of(dead_letter.table, subscription.table, subscription.group)


def _in_group(description: QueueTable, group: object | None) -> list[ColumnElement[bool]]:
    return [] if group is None else [description._definition.roles["group"] == group]


def _with_table(description: QueueTable, table: Table[Any]) -> QueueTable:
    """Return the same roles in a dead-letter table. Its keys and constraints may differ, so nothing is validated."""
    columns = {column.name: column for column in table.c}
    definition = description._definition
    moved = copy(description)
    moved.table = table
    moved.name = f"{table.fullname}"
    moved._definition = replace(
        definition,
        roles={role: columns[column.name] for role, column in definition.roles.items()},
        key_columns=tuple(columns[column.name] for column in definition.key_columns),
    )
    return moved
