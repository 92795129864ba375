"""What only a web framework's ORM can do with the tables of its models. Django implements it."""

from collections.abc import Callable, Sequence
from datetime import tzinfo
from typing import Any, Protocol

from rowlock.store.dialects.time_columns import Key
from rowlock.store.foreign_keys import ForeignKey, TableName


class StillReferenced(Exception):  # noqa: N818 - named after the event
    """The ORM has refused to delete rows, because other rows refer to them."""


class Orm(Protocol):
    """The ORM of one database."""

    run: Callable[..., Any]
    """Like `Database.run`, but in a transaction of the ORM. It closes the connections of its thread."""

    def refusal(self, model: Any) -> str | None:
        """Return why the model's rows aren't in this database, or None if they are."""
        ...

    def keys_to(self, table: TableName, reached_by: ForeignKey | None) -> list[ForeignKey]:
        """Return the relations on which the ORM itself acts when it deletes a row, each with its action.

        A relation that is no foreign key, such as a generic one, has no `columns`. `reached_by` is the relation whose
        cascade has led to this table.
        """
        ...

    def delete(self, model: Any, keys: Sequence[Key]) -> int:
        """Delete rows with the ORM's cascades and signals, inside `run`. Return how many. Raises `StillReferenced`."""
        ...

    def load(self, model: Any, field: str, ids: Sequence[Any]) -> dict[Any, Any]:
        """Return the instances by these values of a unique field, in that order. Raises only if all are missing."""
        ...

    def local_zone(self) -> str | None:
        """Return the zone of the times that the ORM stores without one, or None if there are none outside of UTC."""
        ...

    def naive_zone(self) -> tzinfo:
        """Return the zone in which the ORM reads a time that it gets without one."""
        ...
