"""Find the column for each role of a queue table."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import sqlalchemy as sa
from sqlalchemy import Column, Table

from rowlock.errors import DeclarationError
from rowlock.features.queue_tables.model.claim_forms import Form, Lease
from rowlock.model.helpers.columns import column_of, holds_instants, holds_integers

if TYPE_CHECKING:
    from sqlalchemy.orm import QueryableAttribute

    ColumnName: TypeAlias = str | Column[Any] | QueryableAttribute[Any]
TIME_ROLES = ("run_at", "processed_at", "lease")


def read_roles(
    described: object, table: Table[Any], given: Mapping[str, ColumnName | None], *, what: str
) -> dict[str, Column[Any]]:
    """Return the columns by role.

    `described` is the model or table that the user gave, and `what` begins each message. Raises `DeclarationError`.
    """
    roles: dict[str, Column[Any]] = {}
    for role, name in given.items():
        if name is None:
            continue
        column = column_of(described, table, name, what=f"{what}: {role}")
        for other, taken in roles.items():
            if taken is column:
                raise DeclarationError(
                    f"{what}: column {column.name!r} is used for both {other}= and {role}=, which would overwrite "
                    "each other. Use a separate column for each."
                )
        _check_type(role, column, what=what)
        roles[role] = column
    if "id" not in roles:
        keys = [column.name for column in table.primary_key.columns]
        raise DeclarationError(
            f"{what}: the id column is missing. Pass the column that identifies a row, for example "
            f'id="{keys[0] if len(keys) == 1 else "id"}".'
        )
    _refuse_ambiguous(roles["id"], described, table, what=what)
    return roles


def check_lease_columns(claim: Form, roles: Mapping[str, Column[Any]], *, what: str) -> None:
    """Require a `lease` column for `Lease`, and reject `lease` and `token` otherwise. Raises `DeclarationError`."""
    if isinstance(claim, Lease):
        if "lease" not in roles:
            raise DeclarationError(
                f"{what}: claim={claim!r} needs a lease column for its deadline. Set one, for example "
                'lease="locked_until", or use another kind of claim.'
            )
        return
    for role in "lease", "token":
        if role in roles:
            raise DeclarationError(
                f"{what}: claim={claim!r} does not use the {role} column {roles[role].name!r}. Set claim=Lease(…), or "
                f"remove {role}=."
            )


def _check_type(role: str, column: Column[Any], *, what: str) -> None:
    if role in TIME_ROLES and not holds_instants(column):
        needed = "timestamps. Use a column of type DateTime."
    elif role in ("attempt", "priority") and not holds_integers(column):
        needed = "whole numbers. Use a column of type Integer."
    else:
        return
    raise DeclarationError(
        f"{what}: the {role} column {column.name!r} is {type(column.type).__name__}, but it must store {needed}"
    )


def _refuse_ambiguous(column: Column[Any], described: object, table: Table[Any], *, what: str) -> None:
    """Reject an id column that isn't unique, because a settlement would then change other rows too.

    A `Table` without a primary key is accepted, because it may be a partial description of the real table.
    """
    keys = list(_keys(described, table))
    if keys and [column.name] not in keys:
        raise DeclarationError(
            f"{what}: the id column {column.name!r} is neither the primary key nor unique. Use a unique column. If "
            "the database already has a unique constraint on it, declare that in your model too."
        )


def _keys(described: object, table: Table[Any]) -> Iterator[list[str]]:
    """Yield the column names of the primary key and of each unique key. Yield nothing without a primary key."""
    mapper: Any = None if described is table else sa.inspect(described, raiseerr=False)
    primary = list(table.primary_key.columns) or ([] if mapper is None else mapper.primary_key)
    if not primary:
        return
    yield [each.name for each in primary]
    for constraint in table.constraints:
        if isinstance(constraint, sa.UniqueConstraint):
            yield [each.name for each in constraint.columns]
    for index in table.indexes:
        partial = any(option.endswith("_where") for option in index.dialect_kwargs)
        if index.unique and not partial:
            yield [each.name if isinstance(each, Column) else "" for each in index.expressions]
